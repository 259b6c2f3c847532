# The tutorial's app: a database, and two Pods that each add a row every second and show the totals at https://logbook.local.
# It needs the Secret `db` with the key `password`.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: postgres
        image: postgres:17
        env:
        - {name: POSTGRES_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
        - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
        readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1]}, periodSeconds: 2, timeoutSeconds: 5}
        volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: logbook}
spec:
  replicas: 2
  selector: {matchLabels: {app: logbook}}
  template:
    metadata: {labels: {app: logbook}}
    spec:
      terminationGracePeriodSeconds: 1
      # On different machines, as long as there are two.
      topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: DoNotSchedule
        nodeTaintsPolicy: Honor
        labelSelector: {matchLabels: {app: logbook}}
      containers:
      - name: writer
        image: postgres:17
        env:
        - {name: PGHOST, value: db}
        - {name: PGUSER, value: postgres}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
        - {name: PGOPTIONS, value: -c client_min_messages=warning}
        command:
        - sh
        - -c
        - |
          while sleep 1; do
            echo '<pre>' >/www/next
            timeout 5 psql --quiet --pset=footer=off >>/www/next 2>&1 <<SQL
              create table if not exists log (pod text, at timestamp(0));
              insert into log values ('$HOSTNAME', now());
              select pod, count(*) as rows, max(at) as last from log group by pod order by min(at);
          SQL
            mv /www/next /www/index.html
          done
        volumeMounts: [{name: page, mountPath: /www}]
      - name: web
        image: busybox:1.37
        command: [httpd, -f, -h, /www, -p, "8080"]
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
        volumeMounts: [{name: page, mountPath: /www}]
      volumes: [{name: page, emptyDir: {}}]
---
apiVersion: v1
kind: Service
metadata: {name: logbook}
spec:
  selector: {app: logbook}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: logbook}
spec:
  tls: [{hosts: [logbook.local], secretName: logbook-tls}]
  rules:
  - host: logbook.local
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: logbook, port: {number: 80}}}}]}
