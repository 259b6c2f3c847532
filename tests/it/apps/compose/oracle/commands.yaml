# The everyday commands, as apps' own guides use them.
long: true
files:
  wiki/compose.yaml: |
    services:
      web:
        image: sampan.test/probe:1
        restart: unless-stopped
        command: [sh, -c, "echo start >>/data/starts; exec serve web"]
        environment: {ROLE: server}
        depends_on: [db]
        ports: ["8130:8080"]
        volumes: ["data:/data"]
      db:
        image: sampan.test/probe:1
        restart: unless-stopped
        command: serve db
      worker: {image: sampan.test/probe:1, restart: unless-stopped, scale: 2}
    volumes: {data: }

steps:
  - in: wiki
    run: compose up -d; get $NODE:8130; compose exec -T web touch /outside; compose restart web
    checks:
      - [get $NODE:8130; compose exec -T web cat /data/starts, web start start]
      - [can compose exec -T web test -e /outside, "yes"]

  - in: wiki
    run: compose stop web
    checks:
      - [try $NODE:8130; can compose exec -T web true; can compose exec -T db true, unreachable no yes]
  - in: wiki/db
    checks:
      - [lookup web, unknown, {sampan: found, row: the name of a stopped service}]
      - [/usr/bin/getent ahostsv4 worker | grep -c STREAM, "2", {sampan: "1", row: the name of several replicas}]

  # A one-off container has the service's volumes, variables and network, but not its published ports.
  - in: wiki
    checks:
      - ['compose run --rm -T web sh -c ''echo $ROLE; wget -qO- db:8080; echo run >>/data/starts'' 2>/dev/null', server db]
      - ['compose run --rm -T -e ROLE=admin -u www -w /tmp web sh -c ''echo $ROLE; id -u; pwd'' 2>/dev/null', admin 33 /tmp]
      - [echo piped | compose run --rm -T --entrypoint cat web - 2>/dev/null, piped]
      - ['compose run --rm -T web sh -c "exit 7" 2>/dev/null || echo $?', "7"]
      - [try $NODE:8130, unreachable]

  - in: wiki
    run: compose start web
    checks:
      - [get $NODE:8130; compose exec -T web cat /data/starts, web start start run start]

  - in: wiki
    run: compose stop; compose up -d
    checks:
      - [get $NODE:8130; compose exec -T web wget -qO- db:8080, web db]

  - in: wiki
    run: compose down
    checks:
      - [try $NODE:8130, unreachable]
  - in: wiki
    run: compose up -d
    checks:
      - [get $NODE:8130; compose exec -T web grep -c . /data/starts, web 6]
