x-miniflux: &miniflux
  image: miniflux:$RELEASE
  environment:
    DATABASE_URL: postgres://postgres:$PASSWORD@db/postgres?sslmode=disable
    CREATE_ADMIN: 1
    ADMIN_USERNAME: admin
    ADMIN_PASSWORD: $PASSWORD

services:
  db:
    image: postgres:1
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: $PASSWORD
    volumes:
      # A common mistake: the data is in the image's VOLUME below this one.
      - db:/var/lib/postgresql
    healthcheck: {test: pg_isready --host 127.0.0.1, interval: 1s, retries: 120}
  migrate:
    <<: *miniflux
    command: miniflux -migrate
    depends_on:
      db: {condition: service_healthy}
  web:
    <<: *miniflux
    restart: unless-stopped
    ports:
      - $PORT:8080
    depends_on:
      migrate: {condition: service_completed_successfully}
volumes:
  db:
