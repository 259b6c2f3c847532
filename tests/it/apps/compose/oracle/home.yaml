# What a home has: disks below a mounted directory, a wildcard under the search domain, a set-up service, and sudo.
files:
  media/pool/library/films/beneath: "written before the disk came\n"
  media/compose.yaml: |
    x-service: &service {image: sampan.test/probe:1, stop_grace_period: 1s}
    services:
      # Each engine has a mount namespace of its own, so a container mounts the disks.
      admin: {<<: *service, restart: always, privileged: true, volumes: ["./pool/library:/library:rshared"]}
      seed:
        <<: *service
        command: [sh, -c, "echo run >>/data/runs"]
        volumes: ["./pool:/data"]
      worker: {<<: *service, command: serve worker}
      player:
        <<: *service
        restart: always
        depends_on: [seed, worker]
        dns_search: [wild.test]
        environment: [USER]
        volumes: ["./pool/library:/library", "./pool/library:/shelf:ro", "./pool:/pool"]

steps:
  - in: media
    run: |
      # As on a machine with systemd.
      [ $ENGINE = Docker ] || mount --bind --make-shared pool pool
      export USER=root SUDO_USER=ann
      compose up -d admin
      compose exec -T admin sh -c 'mount -t tmpfs disk /library/films; echo film >/library/films/old'
      compose up -d
      compose exec -T admin sh -c 'mkdir /library/later; mount -t tmpfs disk /library/later; touch /library/later/old'

  - in: media/player
    checks:
      - [touch /library/films/new; ls /pool/library/films; ls /shelf/films, new old new old]
      # Docker has made such disks read-only since version 25.
      - ['[ $ENGINE = Docker ] || ! touch /shelf/films/other 2>/dev/null && echo protected', protected]
      - [can test -e /library/later/old, "no", {sampan: "yes", row: a disk that is mounted later below a writable mount}]
      - [can test -e /shelf/later/old, "no"]
      - ['/usr/bin/getent ahostsv4 nas.lan | grep -c "^$LAPTOP .*STREAM"; get worker:8080', 1 worker]
      - ['/usr/bin/getent ahostsv4 db | grep -c "^$LAPTOP .*STREAM"', "1", {sampan: "0", row: an outside name without a dot}]
      - [echo $USER, root, {sampan: ann, row: "`$USER` under sudo"}]
      - [cat /pool/runs, run]

  # Another administrator's `up` restarts nothing. A server that is told to stop exits with 0, and has to return all the same.
  - in: media
    run: |
      [ $ENGINE = Docker ] || kubectl -n media delete pod -l compose.sampan.io/service=worker
      USER=root SUDO_USER=bob compose up -d >said 2>&1
      [ $ENGINE = Docker ] || grep 'films covers files' said
  - in: media/player
    checks:
      - [get worker:8080; echo $USER, worker root, {sampan: worker ann, row: "`$USER` under sudo"}]
      - [cat /pool/runs, run run, {sampan: run, row: "a completed service at the next `up`"}]

  - in: media
    run: compose stop player
    checks:
      - [compose exec -T admin cat /library/films/old; compose exec -T admin ls /library/later, film old]
  - in: media
    run: compose exec -T admin umount /library/films /library/later; compose down; [ $ENGINE = Docker ] || umount -l pool
    checks:
      - [ls pool/library/films, beneath]
