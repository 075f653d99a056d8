# The first week: a web server with a secret and a volume.
services:
  web:
    build: .
    ports: ["8000:8080"]
    env_file: secrets.env
    volumes: [data:/site/data]
volumes:
  data:
