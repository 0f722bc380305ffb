-- Runs once, on the first primary.
\set password `cat /run/secrets/app_password`
CREATE ROLE app LOGIN PASSWORD :'password';
CREATE DATABASE app OWNER app;
