x-django: &django
  image: tasks:$RELEASE
  environment: [PASSWORD]
  volumes:
    - data:/data
    - ./reports:/reports

services:
  migrate:
    <<: *django
    command: python3 -m django migrate
  web:
    <<: *django
    ports:
      - $PORT:8080
    depends_on:
      migrate: {condition: service_completed_successfully}
  worker:
    <<: *django
    command: python3 -m tasks.worker
    depends_on:
      migrate: {condition: service_completed_successfully}
volumes:
  data:
