name: blog

services:
  wordpress:
    image: wordpress:apache
    restart: always
    environment:
      DOMAIN: ${DOMAIN:?set it in .env}
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: blog
      WORDPRESS_DB_USER: blog
      WORDPRESS_DB_PASSWORD_FILE: /run/secrets/db_password
      WORDPRESS_CONFIG_EXTRA: define('WP_DEFAULT_THEME', 'mine');
    secrets: [db_password]
    volumes:
      - html:/var/www/html  # WordPress, its plugins and the uploads
      - ./theme:/var/www/html/wp-content/themes/mine:ro
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      # A new task must show the whole front page, or lead to the installer. From then on only Apache is
      # asked, so that an outage of the database does not get the task replaced.
      test: >-
        if [ -e /tmp/started ]; then curl -sS -o /dev/null localhost/license.txt;
        else curl -fsS -w '%{http_code}' -H "Host: $$DOMAIN" -H "X-Forwarded-Proto: https" localhost
        | grep -E '</html>|^302$$' && touch /tmp/started; fi
      interval: 2s
      retries: 5
      start_period: 20s
    deploy:
      update_config: {failure_action: rollback}
    x-swarmlet:
      routes:
        - ${DOMAIN}:80
        # Otherwise the first visitor of a new site could make it theirs.
        - {host: "${DOMAIN}", path: /wp-admin/install.php, port: 80, basic_auth: installer}
      # After the database, so that every saved post has its files.
      backup: {cron: "30 3 * * *"}

  db:
    image: mariadb:11.8
    restart: always
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD_FILE: /run/secrets/db_password
      MARIADB_ROOT_PASSWORD_FILE: /run/secrets/db_root_password
    secrets: [db_password, db_root_password]
    volumes: ["db:/var/lib/mysql"]
    healthcheck:
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]
      interval: 2s
      retries: 10
      start_period: 10m
    stop_grace_period: 1m
    x-swarmlet:
      backup: {cron: "0 3 * * *", database: mariadb}

volumes: {db: {}, html: {}}

secrets:
  db_password: {file: secrets/db_password}
  db_root_password: {file: secrets/db_root_password}
  installer: {file: secrets/installer}
