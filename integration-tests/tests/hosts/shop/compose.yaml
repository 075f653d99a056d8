services:
  web:
    build: .
    env_file: database.env
    depends_on: [db, redis]
  worker:
    build: .
    command: [python3, app.py, work]
    restart: always
    env_file: database.env
    depends_on: [db, redis]
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: secret
    volumes: [data:/var/lib/postgresql/data]
  redis:
    image: redis:7
volumes:
  data:
