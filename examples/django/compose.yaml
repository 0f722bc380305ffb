name: notes

x-app: &app
  build: app
  image: notes
  environment:
    DOMAIN: ${DOMAIN:?set it in .env}
  secrets: [db_password, secret_key]

services:
  web:
    <<: *app
    restart: always
    volumes: ["uploads:/srv/uploads"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      redis: {condition: service_started}
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://localhost:8000/health')"]
      interval: 2s
      retries: 10
      start_period: 1m
    deploy:
      replicas: 2  # one serves while the other is replaced
    x-swarmlet:
      routes: ["${DOMAIN}:8000"]
      single_writer: false  # both replicas store uploads
      # After the database, so that every saved row has its file.
      backup: {cron: "30 3 * * *"}

  worker:
    <<: *app
    command: python manage.py rqworker
    restart: always
    volumes: ["uploads:/srv/uploads:ro"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      redis: {condition: service_started}

  migrate:
    <<: *app
    command: python manage.py migrate
    restart: "no"
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:17
    restart: always
    environment:
      POSTGRES_USER: notes
      POSTGRES_DB: notes
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, notes]
      interval: 2s
      retries: 10
      start_period: 10m
    stop_grace_period: 1m
    x-swarmlet:
      backup: {cron: "0 3 * * *", database: postgres}

  redis:
    image: redis:8
    command: redis-server --appendonly yes
    restart: always
    volumes: ["queue:/data"]
    x-swarmlet:
      sticky_volumes: true  # waits five minutes for a lost server, then starts empty on another

volumes: {db: {}, uploads: {}, queue: {}}

secrets:
  db_password: {file: secrets/db_password}
  secret_key: {file: secrets/secret_key}
