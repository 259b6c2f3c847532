# The names of services, within a project and across a shared network, also for nginx and after a service is replaced.
files:
  shop/site.conf: |
    resolver 127.0.0.11 valid=1s;
    location /once/ { proxy_pass http://api:8080/; }
    location /shared/ { proxy_pass http://blog_web:8080/; }
    location ~ ^/each/(.*) { proxy_pass http://$1:8080/; }
  shop/compose.yaml: |
    services:
      front:
        image: sampan.test/probe:1
        restart: always
        command: proxy
        depends_on: [api]
        ports: ["8110:80"]
        volumes: ["./site.conf:/etc/nginx/site.conf:ro"]
        networks: [default, proxy]
      api:
        image: sampan.test/probe:1
        restart: always
        command: serve shop-api ${VERSION:-1}
        container_name: the_api
        hostname: counter
        networks:
          default: {aliases: [db, api.example.org]}
    networks:
      proxy: {external: true}
  blog/compose.yaml: |
    services:
      web:
        image: sampan.test/probe:1
        restart: always
        command: serve blog-web ${VERSION:-1}
        networks:
          default: {aliases: [private]}
          proxy: {aliases: [blog_web]}
      api:
        image: sampan.test/probe:1
        restart: always
        command: serve blog-api
    networks:
      proxy: {external: true}

steps:
  - in: blog
    run: docker network inspect proxy >/dev/null 2>&1 || docker network create proxy; compose up -d
  - in: shop
    run: compose up -d

  - in: shop/front
    checks:
      - [get api:8080; get API:8080; get api.:8080, shop-api 1 shop-api 1 shop-api 1]
      - [get api.shop_default:8080, shop-api 1]
      - [get the_api:8080; get counter:8080; get api.example.org:8080, shop-api 1 shop-api 1 shop-api 1]
      # The LAN's DNS has a `db` too.
      - [get db:8080; get db.:8080, shop-api 1 shop-api 1]
      # An allow-list by name, such as of trusted proxies.
      - ['get api:8080/cgi-bin/client | tr -d "[]a-z:"', {keep: FRONT}]
      - [lookup nas.lan; lookup nothing; lookup nothing.lan, found unknown unknown]
      - [get web:8080; get blog_web:8080; get web.proxy:8080; get blog-web-1:8080, blog-web 1 blog-web 1 blog-web 1 blog-web 1]
      - [lookup private; lookup blog-api-1; lookup api.blog_default, unknown unknown unknown]

  - in: blog/web
    checks:
      - [get api:8080; get front/once/, blog-api shop-api 1]
      - [lookup the_api; lookup counter, unknown unknown]
      - [hostname -i | cut -d' ' -f1, {keep: BLOG_WEB}]

  - in: shop/api
    checks:
      - [try $BLOG_WEB:8080; try web:8080, unreachable unreachable]
      - ['/usr/bin/getent ahostsv4 front | grep -c "^$FRONT .*STREAM"', "1"]
      # A server that binds to its own name.
      - ['httpd -p $(/usr/bin/getent ahostsv4 api | head -n 1 | cut -d" " -f1):9000 -h /www; get api:9000', shop-api 1]
      - [lookup web; lookup blog_web, unknown unknown]

  - in: lan
    checks:
      - [get $NODE:8110/once/; get $NODE:8110/shared/, shop-api 1 blog-web 1]
      - [get $NODE:8110/each/api; get $NODE:8110/each/web, shop-api 1 blog-web 1]

  - in: shop
    run: VERSION=2 compose up -d
  - in: blog
    run: VERSION=2 compose up -d
  - in: lan
    checks:
      - [get $NODE:8110/once/; get $NODE:8110/shared/, shop-api 2 blog-web 2]
      - [get $NODE:8110/each/api; get $NODE:8110/each/web, shop-api 2 blog-web 2]
