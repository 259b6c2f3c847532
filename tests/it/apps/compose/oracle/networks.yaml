# Who reaches whom: separate and internal networks, one that another project declared, and a project that shares none.
long: true
files:
  vault/compose.yaml: |
    x-service: &service {image: sampan.test/probe:1, restart: always}
    services:
      gate: {<<: *service, command: serve gate, networks: [outer, inner], ports: ["8120:8080"]}
      guest: {<<: *service, command: serve guest, networks: [outer]}
      safe: {<<: *service, command: serve safe, networks: [inner], ports: ["8121:8080"]}
    networks:
      outer:
      inner: {name: sealed, internal: true}
  audit/compose.yaml: |
    services:
      reader: {image: sampan.test/probe:1, restart: always, command: serve reader, networks: [sealed], ports: ["8122:8080"]}
    networks:
      sealed: {external: true}
  stranger/compose.yaml: |
    services:
      other: {image: sampan.test/probe:1, restart: always, command: serve other}

steps:
  - {in: vault, run: compose up -d}
  - {in: audit, run: compose up -d}
  - {in: stranger, run: compose up -d}

  - in: vault/safe
    checks:
      - [hostname -i, {keep: SAFE}]
      - [get gate:8080; get reader:8080, gate reader]
      - [try $LAPTOP:5000/v2/; try guest:8080, unreachable unreachable]
      - [lookup nas.lan, unknown]

  - in: vault/guest
    checks:
      - [hostname -i, {keep: GUEST}]
      - [get gate:8080; get $LAPTOP:5000/v2/, "gate {}"]
      - [try $SAFE:8080; try safe:8080; try reader:8080, unreachable unreachable unreachable]
      - [lookup safe; lookup reader, unknown unknown]

  - in: vault/gate
    checks:
      - [get $SAFE:8080; get $GUEST:8080; get $LAPTOP:5000/v2/, "safe guest {}"]
      - [lookup nas.lan, found]

  - in: audit/reader
    checks:
      - [get safe:8080; get gate.sealed:8080, safe gate]
      - [try $LAPTOP:5000/v2/; try $GUEST:8080, unreachable unreachable]
      - [lookup guest; lookup nas.lan, unknown unknown]

  - in: stranger/other
    checks:
      - [get $NODE:8120, gate]
      - [try $SAFE:8080; try $GUEST:8080; try $NODE:8121, unreachable unreachable unreachable]
      - [lookup gate; lookup safe; lookup reader; lookup safe.sealed, unknown unknown unknown unknown]

  - in: lan
    checks:
      - [get $NODE:8120; try $NODE:8121; try $NODE:8122, gate unreachable unreachable]
