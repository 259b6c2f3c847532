# A working cluster. The first three parts have the names, ports and selectors that kube-prometheus-stack, CloudNativePG and
# Argo CD give their objects, with the test image in place of the programs. IMAGE stands for that image.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Namespace, metadata: {name: monitoring}}
- {apiVersion: v1, kind: Namespace, metadata: {name: postgres}}
- {apiVersion: v1, kind: Namespace, metadata: {name: argocd}}
- {apiVersion: v1, kind: Namespace, metadata: {name: chosen}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: db, namespace: postgres}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: debug, namespace: chosen}}

# kube-prometheus-stack looks for a control plane that runs in Pods.
- apiVersion: v1
  kind: Service
  metadata: {name: monitoring-kube-scheduler, namespace: kube-system}
  spec: {clusterIP: None, selector: {component: kube-scheduler}, ports: [{name: http-metrics, port: 10259}]}
- apiVersion: v1
  kind: Service
  metadata: {name: monitoring-coredns, namespace: kube-system}
  spec: {clusterIP: None, selector: {k8s-app: kube-dns}, ports: [{name: http-metrics, port: 9153}]}
- apiVersion: v1
  kind: Service
  metadata: {name: monitoring-kubelet, namespace: kube-system}
  spec: {clusterIP: None, ports: [{name: https-metrics, port: 10250}]}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: alertmanager-main, namespace: monitoring}
  spec:
    serviceName: alertmanager-operated
    selector: {matchLabels: {app.kubernetes.io/name: alertmanager}}
    template:
      metadata: {labels: {app.kubernetes.io/name: alertmanager}}
      spec:
        containers:
        - name: alertmanager
          image: IMAGE
          env: [{name: PEER, value: "alertmanager-main-0.alertmanager-operated:9094"}]
          ports: [{name: http-web, containerPort: 8080}, {name: mesh-tcp, containerPort: 9094}, {name: mesh-udp, containerPort: 9094, protocol: UDP}]
# A single replica does not listen for peers.
- apiVersion: v1
  kind: Service
  metadata: {name: alertmanager-operated, namespace: monitoring}
  spec:
    clusterIP: None
    publishNotReadyAddresses: true
    selector: {app.kubernetes.io/name: alertmanager}
    ports: [{name: http-web, port: 9093, targetPort: http-web}, {name: tcp-mesh, port: 9094}, {name: udp-mesh, port: 9094, protocol: UDP}]
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: windows-exporter, namespace: monitoring}
  spec:
    selector: {matchLabels: {app.kubernetes.io/name: windows-exporter}}
    template:
      metadata: {labels: {app.kubernetes.io/name: windows-exporter}}
      spec: {nodeSelector: {kubernetes.io/os: windows}, containers: [{name: exporter, image: IMAGE}]}
- apiVersion: v1
  kind: Service
  metadata: {name: windows-exporter, namespace: monitoring}
  spec: {selector: {app.kubernetes.io/name: windows-exporter}, ports: [{name: metrics, port: 9182}]}

# CloudNativePG makes Pods itself, and a Service for replicas that a single instance does not have.
- apiVersion: v1
  kind: Pod
  metadata:
    name: db-1
    namespace: postgres
    labels: {cnpg.io/cluster: db, cnpg.io/instanceRole: primary}
  spec:
    serviceAccountName: db
    containers: [{name: postgres, image: IMAGE, ports: [{name: postgresql, containerPort: 8080}]}]
- apiVersion: v1
  kind: Service
  metadata: {name: db-rw, namespace: postgres}
  spec: {selector: {cnpg.io/cluster: db, cnpg.io/instanceRole: primary}, ports: [{name: postgres, port: 5432, targetPort: 8080}]}
- apiVersion: v1
  kind: Service
  metadata: {name: db-ro, namespace: postgres}
  spec: {selector: {cnpg.io/cluster: db, cnpg.io/instanceRole: replica}, ports: [{name: postgres, port: 5432, targetPort: 8080}]}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: db-primary, namespace: postgres}
  spec: {minAvailable: 1, selector: {matchLabels: {cnpg.io/cluster: db, cnpg.io/instanceRole: primary}}}

# Argo CD's Dex listens only once single sign-on is configured, and a policy admits only Argo CD's server.
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: argocd-dex-server, namespace: argocd}
  spec:
    selector: {matchLabels: {app.kubernetes.io/name: argocd-dex-server}}
    template:
      metadata: {labels: {app.kubernetes.io/name: argocd-dex-server}}
      spec: {containers: [{name: dex, image: IMAGE, command: [sleep, "9999"], ports: [{containerPort: 5556}, {containerPort: 5558}]}]}
- apiVersion: v1
  kind: Service
  metadata: {name: argocd-dex-server, namespace: argocd}
  spec: {selector: {app.kubernetes.io/name: argocd-dex-server}, ports: [{name: http, port: 5556}, {name: metrics, port: 5558}]}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: argocd-dex-server-network-policy, namespace: argocd}
  spec:
    podSelector: {matchLabels: {app.kubernetes.io/name: argocd-dex-server}}
    ingress:
    - {from: [{podSelector: {matchLabels: {app.kubernetes.io/name: argocd-server}}}], ports: [{port: 5556}]}
    - {from: [{namespaceSelector: {}}], ports: [{port: 5558}]}

# What the owner has chosen.
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: game, namespace: chosen}
  spec:
    replicas: 0
    selector: {matchLabels: {app: game}}
    template: {metadata: {labels: {app: game}}, spec: {containers: [{name: game, image: IMAGE}]}}
- apiVersion: v1
  kind: Service
  metadata: {name: game, namespace: chosen}
  spec: {selector: {app: game}, ports: [{port: 8080}]}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: game, namespace: chosen}
  spec: {rules: [{host: game.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: game, port: {number: 8080}}}}]}}]}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: restore, namespace: chosen}
  spec:
    suspend: true
    schedule: "0 3 * * *"
    jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: restore, image: IMAGE}]}}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: debug, namespace: chosen}
  spec: {serviceAccountName: debug, restartPolicy: Never, containers: [{name: debug, image: IMAGE, stdin: true, command: [sh, -c, exit 130]}]}
