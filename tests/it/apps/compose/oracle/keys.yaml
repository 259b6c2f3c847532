# The keys that decide whether an app saves its data, who reads its secrets, and where its queries go.
long: true
files:
  keys/private: "hunter2\n"
  keys/public: "hello\n"
  keys/data/note: ""
  keys/scripts/task.sh: "echo one >>/data/runs\n"
  # A DNS server that has only `ads.test`.
  keys/filter.pl: |
    socket(S, 2, 2, 0) && bind(S, pack("Sn x12", 2, 53)) or die $!;
    while ($from = recv(S, $query, 512, 0)) {
      ($id, $question) = $query =~ /^(..).{10}([^\0]*\0....)/s;
      $count = $question eq "\3ads\4test\0\0\1\0\1" ? 1 : 0;
      $record = pack("nnnNnC4", 0xc00c, 1, 1, 1, 4, 192, 0, 2, 53);
      send(S, $id . pack("n5", $count ? 0x8180 : 0x8183, 1, $count, 0, 0) . $question . $record x $count, 0, $from);
    }
  keys/.env: "TOKEN=abc\n"
  keys/compose.yaml: |
    x-service: &service {image: sampan.test/probe:1, restart: always}
    services:
      app:
        <<: *service
        command:
          - sh
          - -c
          - |
            ulimit -n >/run/limit
            trap 'sleep 1; echo saved >>/data/stops; exit' USR1
            trap 'echo terminated >>/data/stops; exit' TERM
            trap 'exit 1' USR2
            httpd -f -h /www -p 8080 & wait
        stop_signal: SIGUSR1
        pids_limit: 60
        mem_limit: 64m
        ulimits: {nofile: {soft: 500, hard: 600}}
        tmpfs: ["/run:uid=33,gid=44", "/cache:mode=0710,noexec"]
        volumes: ["./data:/data"]
        secrets: [private, public, {source: token, uid: "33", mode: 0400}]
        dns: [172.29.7.53]
        ports: ["8140:8080"]
      filter:
        <<: *service
        command: [/usr/bin/perl, /filter.pl]
        stop_signal: SIGKILL
        volumes: ["./filter.pl:/filter.pl:ro"]
        networks: {default: {ipv4_address: 172.29.7.53}}
      task:
        image: sampan.test/probe:1
        restart: "no"
        command: [sh, /scripts/task.sh]
        volumes: ["./scripts:/scripts:ro", "./data:/data"]
    networks:
      default: {ipam: {config: [{subnet: 172.29.7.0/24}]}}
    secrets:
      private: {file: private}
      public: {file: public}
      token: {environment: TOKEN}

steps:
  - in: keys
    run: chmod 640 private; chmod 644 public; chown 33:44 private public; compose up -d; get $NODE:8140

  - in: keys/app
    checks:
      - [cat /run/limit; ulimit -Hn, 500 600]
      - ['cat /sys/fs/cgroup/pids/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids.max', "60"]
      # Swap of the size of the limit, and an OOM kill that takes one process.
      - ['cd /sys/fs/cgroup; [ -e memory.max ] && echo $(($(cat memory.max) + $(cat memory.swap.max) + $(cat memory.oom.group))) || cat memory/memory.memsw.limit_in_bytes', "134217728"]
      - ['stat -c %u:%g /run; stat -c %a /cache', 33:44 710]
      - [cp /bin/busybox /cache/true; can /cache/true, "no"]
      - ['stat -c "%a %u:%g" /run/secrets/private /run/secrets/token', 640 33:44 400 33:0]
      - ['stat -c "%a %u:%g" /run/secrets/public', 644 33:44, {sampan: 444 0:0, row: "a secret's `file` that all may read"}]
      - ['/usr/bin/getent ahostsv4 ads.test | grep -c "^192.0.2.53 .*STREAM"', "1"]
      - [lookup filter; lookup nas.lan, found unknown]

  # A crash empties a tmpfs.
  - in: keys
    run: |
      compose exec -T app sh -c 'touch /run/app.pid; kill -USR2 1' || true
      for _ in $(seq 60); do compose exec -T app sh -c 'test -e /run/limit -a ! -e /run/app.pid' && break; sleep 1; done
      get $NODE:8140
    checks:
      - [can compose exec -T app test -e /run/app.pid; can compose exec -T app test -e /run/limit, no yes]

  - in: keys
    run: compose up -d; sleep 2
    checks:
      - [cat data/runs, one one, {sampan: one, row: "a completed service at the next `up`"}]
  - in: keys
    run: |
      echo 'echo two >>/data/runs' >scripts/task.sh; compose up -d
      for _ in $(seq 30); do grep -q two data/runs && break; sleep 1; done
      compose stop app
    checks:
      - [tail -n 1 data/runs; cat data/stops, two saved]
  - {in: keys, run: compose down}
