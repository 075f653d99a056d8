services:
  cache:
    image: redis
    expose: [6379]
    cap_add: [NET_ADMIN]
    stop_grace_period: 1m
