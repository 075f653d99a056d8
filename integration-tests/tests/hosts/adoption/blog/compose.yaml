services:
  db:
    image: mariadb:1
    restart: always
    environment:
      MARIADB_PASSWORD: $PASSWORD
    volumes:
      - db:/var/lib/mysql
  web:
    image: wordpress:$RELEASE
    restart: always
    environment:
      DB_PASSWORD: $PASSWORD
    ports:
      - $PORT:8080
    volumes:
      - ./wp-config.php:/usr/share/wordpress/wp-config.php:ro
      # This is inside of the image's VOLUME.
      - ./uploads:/var/lib/wordpress/wp-content/uploads
    depends_on:
      db: {condition: service_healthy}
volumes:
  db:
