# The house's apps. Words that begin with a dollar sign are filled in by setup.rs.
apiVersion: v1
kind: ConfigMap
metadata: {name: sampan-ingress, namespace: kube-system}
data: {address: $INGRESS}
---
{apiVersion: certificates.k8s.io/v1, kind: ClusterTrustBundle, metadata: {name: bulbs}, spec: {trustBundle: $TRUST_BUNDLE}}
---
# Pinned to an imported image and to the agent. It cannot start without its trust bundle.
apiVersion: apps/v1
kind: Deployment
metadata: {name: lights}
spec:
  selector: {matchLabels: {app: lights}}
  template:
    metadata: {labels: {app: lights}}
    spec:
      nodeSelector: {kubernetes.io/hostname: a1}
      containers: [{name: app, image: $IMAGE, command: [serve, lights], volumeMounts: [{name: trust, mountPath: /trust}, {name: data, mountPath: /data}]}]
      volumes:
      - {name: trust, projected: {sources: [{clusterTrustBundle: {name: bulbs, path: ca.crt}}]}}
      - {name: data, persistentVolumeClaim: {claimName: lights}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: lights, annotations: {sampan.io/backup: "false"}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: chores}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly, namespace: chores}
spec:
  schedule: 0 23 * * *
  jobTemplate: {spec: {template: {spec: {restartPolicy: OnFailure, containers: [{name: app, image: $IMAGE, command: ["true"]}]}}}}
---
# Runs anywhere, and needs the registry at every start.
apiVersion: apps/v1
kind: Deployment
metadata: {name: news}
spec:
  selector: {matchLabels: {app: news}}
  template:
    metadata: {labels: {app: news}}
    spec:
      containers: [{name: app, image: registry.test/news:latest, command: [serve, news]}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: shared
  annotations: {sampan.io/read-write-many: "true"}
provisioner: sampan.io/local-path
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [s2]}]}}
      containers: [{name: app, image: $IMAGE, command: [database], volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
# Shares the database's claim, and is ready only while it sees the data.
apiVersion: apps/v1
kind: Deployment
metadata: {name: reports}
spec:
  selector: {matchLabels: {app: reports}}
  template:
    metadata: {labels: {app: reports}}
    spec:
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - name: app
        image: $IMAGE
        command: [serve, reports]
        readinessProbe: {httpGet: {path: /data/writers, port: 80}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /www/data, readOnly: true}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data-db-0}}]
---
{apiVersion: v1, kind: Service, metadata: {name: lights}, spec: {selector: {app: lights}, ports: [{name: web, port: 80}, {name: private, port: 81}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: news}, spec: {selector: {app: news}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: lights}
spec:
  podSelector: {matchLabels: {app: lights}}
  ingress:
  - ports: [{port: 80}]
  - {ports: [{port: 81}], from: [{podSelector: {matchLabels: {app: db}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: apps}
spec:
  tls: [{hosts: [lights.home.test, db.home.test], secretName: apps-tls}]
  rules:
  - {host: lights.home.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: lights, port: {number: 80}}}}]}}
  - {host: db.home.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: db, port: {number: 80}}}}]}}
---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: office}, spec: {ipAllowList: {sourceRange: [192.0.2.0/24]}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: admin
  annotations: {traefik.ingress.kubernetes.io/router.middlewares: default-office@kubernetescrd}
spec:
  tls: [{hosts: [admin.home.test], secretName: admin-tls}]
  rules:
  - {host: admin.home.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: lights, port: {number: 80}}}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: house}
spec:
  gatewayClassName: sampan
  addresses: [{value: $GATEWAY}]
  listeners: [{name: https, port: 443, protocol: HTTPS, hostname: '*.gateway.test', tls: {certificateRefs: [{name: gateway-tls}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: news}
spec: {parentRefs: [{name: house}], hostnames: [news.gateway.test], rules: [{backendRefs: [{name: news, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: lights}
spec: {parentRefs: [{name: house}], hostnames: [lights.gateway.test], rules: [{backendRefs: [{name: lights, port: 80}]}]}
