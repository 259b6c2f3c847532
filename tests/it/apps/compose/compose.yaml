services:
  db:
    image: sampan.test/db:1
    restart: always
    volumes: ["./data:/data"]
    devices: ["${STICK}:/dev/stick"]
    sysctls: {net.core.somaxconn: 777}
    networks:
      back: {aliases: [main_db]}
    labels:
      traefik.enable: "true"
      traefik.http.services.db.loadbalancer.server.port: "8080"
      traefik.http.routers.open.rule: Host(`open.test`)
      traefik.http.routers.guarded.rule: Host(`guarded.test`)
      traefik.http.routers.guarded.middlewares: login@file

  migrate:
    image: sampan.test/app:1
    command: [sh, -c, "cat /data/health >>/data/migrations"]
    volumes: ["./data:/data"]
    networks: [back]
    depends_on:
      db: {condition: service_healthy}

  web:
    image: sampan.test/app:1
    restart: unless-stopped
    hostname: counter
    user: www:www
    init: true
    command: [sh, -c, 'echo "$$0"; httpd -p 80 -h /www; exec httpd -f -p 8080 -h /www', "$$$$ $$(PASSWORD)"]
    environment:
      PASSWORD: ${PASSWORD}
    ports: ["8081:8080", "127.0.0.1:8082:80"]
    volumes: ["site:/www", "uploads:/uploads"]
    networks: [front, back]
    depends_on:
      migrate: {condition: service_completed_successfully}

networks:
  front:
  back: {internal: true}

volumes:
  site:
  uploads:
