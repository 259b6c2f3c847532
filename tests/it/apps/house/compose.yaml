# The house's Compose project. notes.rs sets the variable.
name: notes
services:
  web:
    image: ${IMAGE:?}
    command: serve notes
    restart: unless-stopped
    expose: [80]
    volumes: [data:/data, /var/lib/uploads:/uploads]
    networks:
      default:
        aliases: [notes_web]
volumes:
  data:
