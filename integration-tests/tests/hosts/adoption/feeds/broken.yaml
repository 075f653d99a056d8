services:
  web:
    command: miniflux -no-such-flag
