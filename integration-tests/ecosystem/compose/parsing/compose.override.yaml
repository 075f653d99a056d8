services:
  web:
    environment: [NUMBER=2, ADDED=a=b]
    ports: ["8081:81"]
    healthcheck: {retries: 5}
  my_db:
    cap_add: !override [CHOWN]
    stop_grace_period: !reset null
