"""Sample data that a database backup must preserve."""

INIT = """
CREATE TABLE users (id int PRIMARY KEY, name varchar(100), photo BINARY);
CREATE TABLE orders (id int PRIMARY KEY, buyer int, FOREIGN KEY (buyer) REFERENCES users (id));
INSERT INTO users VALUES (0, 'seeded', NULL);
"""
TEXT = "Grüße 🙂 it''s ),( fine"
EVERY_BYTE = bytes(range(256)).hex()
