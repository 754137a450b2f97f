name: shop
services:
  db:
    image: shop-db:1
    restart: always
    volumes: ["data:/var/lib/postgresql/data"]
    secrets: [password]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1]
      interval: 2s
      timeout: 20s
      start_period: 3m
  cache:
    image: shop-cache:1
    restart: always
  migrate:
    image: shop-app:${VERSION}
    command: [python3, shop.py]
    secrets: [password]
    depends_on:
      db: {condition: service_healthy}
  app:
    image: shop-app:${VERSION}
    restart: always
    secrets: [password]
    depends_on:
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_started}
  proxy:
    image: shop-proxy:1
    restart: always
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on:
      app: {condition: service_healthy}
  client:
    image: shop-proxy:1
    command: [sleep, 1d]
    restart: always
    stop_signal: SIGKILL
volumes:
  data:
secrets:
  password:
    file: ./password.txt
