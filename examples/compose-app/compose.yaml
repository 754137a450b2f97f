name: guestbook

services:
  counter:
    image: busybox
    restart: always
    command: [nc, -ll, -p, "7000", -e, sh, /counter.sh]
    volumes:
      - ./counter.sh:/counter.sh:ro
      - visits:/data
    healthcheck:
      test: [CMD, test, -w, /data]
      interval: 1s

  web:
    image: busybox
    restart: always
    command: [nc, -ll, -p, "8080", -e, sh, /web.sh]
    environment:
      GREETING: ${GREETING:-Hello}
    volumes:
      - ./web.sh:/web.sh:ro
    ports:
      - "8090:8080"
    depends_on:
      counter:
        condition: service_healthy
    deploy:
      replicas: 2

volumes:
  visits:
