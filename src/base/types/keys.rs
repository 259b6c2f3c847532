//! The names in the domain `sampan.io`: keys of labels and annotations, provisioners, classes and finalizers.
//!
//! Those of a node's link, site and credentials are in `api`, `pki` and `client`, beside their parsers.

// Cluster and maintenance

/// A node sets this on its Node once all its certificates are bound to it.
pub const BOUND_CERTIFICATES: &str = "sampan.io/bound-certificates";
/// On a Node: the last stage that it has completed.
pub const CA_ROTATION: &str = "sampan.io/ca-rotation";
/// On the Namespace `kube-system`: what messages call the cluster.
pub const CLUSTER_NAME: &str = "sampan.io/cluster-name";
/// Nodes cannot read a Secret of this type, even if a route names it.
pub const DASHBOARD_SECRET_TYPE: &str = "sampan.io/dashboard";
pub const HEALTH_GATE: &str = "sampan.io/health-gate";
/// On our Helm CRDs. Those without it belong to a Helm controller that the user has installed, and so do their objects.
pub const HELM_CONTROLLER: &str = "sampan.io/helm-controller";
pub const HELM_FINALIZER: &str = "sampan.io/helm-uninstall";
/// With `false` on a Node, its taints do not close its load balancer ports. An upgrade from 0.8 and `sampan migrate` set it.
pub const ENFORCE_LOAD_BALANCER_TAINTS: &str = "sampan.io/enforce-load-balancer-taints";
/// On a ServiceAccount with [`KUBECONFIG_ROLE`]: when its token expires.
pub const KUBECONFIG_EXPIRES: &str = "sampan.io/kubeconfig-expires";
/// On a ServiceAccount with [`KUBECONFIG_ROLE`]: the namespace in which it has that role.
pub const KUBECONFIG_NAMESPACE: &str = "sampan.io/kubeconfig-namespace";
/// The label of the objects behind a kubeconfig of `sampan kubeconfig --role`. Its value is the role.
pub const KUBECONFIG_ROLE: &str = "sampan.io/kubeconfig-role";
pub const KUBERNETES_MINOR: &str = "sampan.io/kubernetes-minor";
/// With the value `true` on the Secret of the targets, so that only a user who may choose them can turn it on.
pub const LOG_LINES: &str = "sampan.io/log-lines";
/// The ConfigMap in `kube-system` that has the errors of each server's manifests, as lines of `FILE:LINE: message`.
pub const MANIFEST_ERRORS: &str = "sampan-manifest-errors";
pub const MANIFESTS: &str = "sampan.io/manifests";
/// On a Node: its [`Order`](crate::reboot::Order).
pub const REBOOT: &str = "sampan.io/reboot";
/// On a Node that a reboot has cordoned.
pub const REBOOT_CORDON: &str = "sampan.io/reboot-cordon";
/// On a Node: why a reboot has stopped there. The node reports that among its checks, which makes it a problem.
pub const REBOOT_FAILURE: &str = "sampan.io/reboot-failure";
/// On a Node: its [`Reply`](crate::reboot::Reply).
pub const REBOOT_REPLY: &str = "sampan.io/reboot-reply";
/// On a workload or a namespace: `true` silences its problems.
pub const SILENCE: &str = "sampan.io/silence";
pub const UPGRADE: &str = "sampan.io/upgrade";
pub const UPGRADE_STATUS: &str = "sampan.io/upgrade-status";
/// On a Node while its upgrade may still roll back, with or without an order: the health gate's timeout in seconds.
pub const UPGRADE_TRIAL_SECONDS: &str = "sampan.io/upgrade-trial-seconds";

// Compose projects

/// On a claim from its creation until Docker's data is in it, so that an interruption cannot leave it empty.
pub const COMPOSE_AWAITS_COPY: &str = "compose.sampan.io/awaits-copy";
/// On the Namespace: a confirmed route on each line.
pub const COMPOSE_CONFIRMED_ROUTES: &str = "compose.sampan.io/confirmed-routes";
pub const COMPOSE_DIRECTORY: &str = "compose.sampan.io/directory";
/// On a claim: the fingerprint of Docker's volume when it was copied, or when the user declined a new copy.
pub const COMPOSE_DOCKER_FINGERPRINT: &str = "compose.sampan.io/docker-fingerprint";
/// On the claim of an external volume, which `down -v` keeps even without the file.
pub const COMPOSE_EXTERNAL: &str = "compose.sampan.io/external";
/// The label of the objects in `kube-system` that record a project's own files. Its value is the project's namespace.
pub const COMPOSE_FILES_OF: &str = "compose.sampan.io/files-of";
pub const COMPOSE_FILES_SECRET_TYPE: &str = "compose.sampan.io/files";
pub const COMPOSE_FORMAT: &str = "compose.sampan.io/format";
pub const COMPOSE_HOME_NODE: &str = "compose.sampan.io/home-node";
/// The values of `--host`, one on each line.
pub const COMPOSE_HOSTS: &str = "compose.sampan.io/hosts";
/// The annotation in which the Namespace of a Compose project has `IMAGE=DIGEST` on each line, also after `down`.
pub const COMPOSE_IMAGES: &str = "compose.sampan.io/images";
/// On a Pod template: the IDs of its images, so that a new import replaces the Pod.
pub const COMPOSE_IMAGE_IDS: &str = "compose.sampan.io/image-ids";
/// On the policy of an internal network: the namespace of the project that declared it so, or `Docker`.
pub const COMPOSE_INTERNAL_BY: &str = "compose.sampan.io/internal-by";
/// On the Namespace, `KIND/NAME/CONTAINER=IMAGE` on each line: what the workloads ran that `down` has removed.
pub const COMPOSE_LAST_IMAGES: &str = "compose.sampan.io/last-images";
/// The values of `--leave-out`, one on each line.
pub const COMPOSE_LEFT_OUT: &str = "compose.sampan.io/left-out";
/// The annotation of the Namespace with the project's name, which need not be a DNS label.
pub const COMPOSE_NAME: &str = "compose.sampan.io/name";
pub const COMPOSE_NETWORK_PREFIX: &str = "network.compose.sampan.io/";
/// The label of the Pod and Secrets of a `run`. Its value is the name of the copied service.
pub const COMPOSE_ONE_OFF: &str = "compose.sampan.io/one-off";
/// On the Namespace, from before the snapshot until `up` applies the first new image.
pub const COMPOSE_PENDING_UPDATE: &str = "compose.sampan.io/pending-update";
/// On the objects of a Compose project. Only namespaces with this label share networks.
pub const COMPOSE_PROJECT: &str = "compose.sampan.io/project";
/// Set apart from the others, once a volume is replicated: a cluster that cannot replicate must not be stuck with it.
pub const COMPOSE_REPLICATED: &str = "compose.sampan.io/replicated";
/// On a Pod template, so that a change of its Secrets replaces the Pod.
pub const COMPOSE_SECRETS_DIGEST: &str = "compose.sampan.io/secrets-digest";
/// The label of a workload, its Pods and the objects that serve only it. Its value is the workload's name.
pub const COMPOSE_SERVICE: &str = "compose.sampan.io/service";
/// The annotation of a claim with the volume's name in Docker, or the path in the container or on the host.
pub const COMPOSE_SOURCE: &str = "compose.sampan.io/source";
/// On the Namespace: how the project was last started. See [`crate::project_start`].
pub const COMPOSE_START: &str = "compose.sampan.io/start";
/// On the Namespace, `EARLIER UNDONE [ID]` on each line: the images that `undo` has brought back, and those that they replace.
pub const COMPOSE_UNDONE: &str = "compose.sampan.io/undone";
/// The label of a claim that says what it replaces: `named`, `anonymous` or `bind`.
pub const COMPOSE_VOLUME: &str = "compose.sampan.io/volume";

// Containers and images

/// On a Pod: names of volumes, separated by commas.
pub const DEVICES: &str = "sampan.io/devices";
/// On a Service: `true` makes its ClusterIP stand for its Pods, with all protocols and ports.
pub const DOCKER_ALL_PORTS: &str = "docker.sampan.io/all-ports";
/// On a Pod: the volumes to fill from the image while they are empty, separated by commas.
pub const DOCKER_FILL_VOLUMES: &str = "docker.sampan.io/fill-volumes";
/// On a Pod: `CONTAINER=GROUP`, separated by commas. Each adds a supplemental group.
pub const DOCKER_GROUP_ADD: &str = "docker.sampan.io/group-add";
/// On a Service: its names as `NETWORK/NAME`, separated by commas. A plain `NAME` is for its whole namespace.
pub const DOCKER_NAMES: &str = "docker.sampan.io/names";
/// On a Pod: its networks.
pub const DOCKER_NETWORKS: &str = "docker.sampan.io/networks";
/// On a Pod: the Service that has its names.
pub const DOCKER_SERVICE: &str = "docker.sampan.io/service";
/// On a Pod: `true` allows the sysctls of its own namespaces.
pub const DOCKER_SYSCTLS: &str = "docker.sampan.io/sysctls";
/// On a Pod: `CONTAINER=USER[:GROUP]`, separated by commas. Replaces the image's `USER`.
pub const DOCKER_USER: &str = "docker.sampan.io/user";
/// On a container in the runtime: the devices that it may open, as JSON.
pub const GRANTED_DEVICES: &str = "sampan.io/granted-devices";
/// Marks the record of a `REPOSITORY@DIGEST` name that came with another name, and ends with it.
pub const IMAGES_DIGEST_ALIAS: &str = "images.sampan.io/digest-alias";

// Network and ingress

/// A Secret is ours only while it holds the certificate that we wrote: `kubectl apply` over it keeps our labels.
pub const CERTIFICATE_SHA256: &str = "sampan.io/certificate-sha256";
/// On an EndpointSlice: the UIDs of the Pods, with commas between, that were healthy when their node was cut off.
pub const CUT_OFF_PODS: &str = "sampan.io/cut-off-pods";
/// From a node's DNS server to the leader: the addresses at which it is ready, as `IP:PORT` with commas between.
pub const DNS_ADDRESSES: &str = "sampan.io/dns-addresses";
/// On a Service: its aliases, separated by commas.
pub const DNS_ALIASES: &str = "sampan.io/dns-aliases";
pub const ENTRY_POINT: &str = "sampan.io/entry-point";
/// The controller of our GatewayClass, and the label on the Service of a Gateway that has an address of its own.
pub const GATEWAY: &str = "sampan.io/gateway";
/// On a GatewayClass: `own` or `shared`.
pub const GATEWAY_ADDRESS: &str = "sampan.io/gateway-address";
/// On the dashboard's Ingress: the routes that keep its host, as `KIND NAMESPACE/NAME` with commas between them. Releases up to
/// 0.4.0 did not write it. While it is absent, every route keeps the host.
pub const HOST_SHARED_WITH: &str = "sampan.io/host-shared-with";
/// On a policy, with the value `true`: its targets are served without it.
pub const IGNORE: &str = "sampan.io/ignore";
/// The controller of our IngressClass, and the label on our CRDs of Traefik's resources.
pub const INGRESS: &str = "sampan.io/ingress";
/// On a Node: the ports that its proxy listens on, separated by commas. Absent while there is no route to serve.
pub const INGRESS_PORTS: &str = "sampan.io/ingress-ports";
pub const INGRESS_BACKEND_PROTOCOL: &str = "ingress.sampan.io/backend-protocol";
pub const INGRESS_PREFIX: &str = "ingress.sampan.io/";
pub const ISSUER: &str = "sampan.io/issuer";
/// Set on a Service whose addresses we assigned. Its message lists them, to distinguish them from
/// another controller's.
pub const LOAD_BALANCER_CONDITION: &str = "sampan.io/LoadBalancer";
/// From the service load balancer to the node's proxy: for each port, such as `TCP/80`, the machine's addresses beside the
/// Node's at which it is free.
pub const LOAD_BALANCER_OTHER_ADDRESSES: &str = "sampan.io/load-balancer-other-addresses";
/// On a Node: its report of the pool's addresses.
pub const LOAD_BALANCER_POOL: &str = "sampan.io/load-balancer-pool";
/// On a Node: its report of the ports of load balancers.
pub const LOAD_BALANCER_PORTS: &str = "sampan.io/load-balancer-ports";
/// Set on a Service that also answers at [addresses that it does not list](crate::load_balancer).
pub const LOAD_BALANCER_UNLISTED_CONDITION: &str = "sampan.io/LoadBalancerUnlisted";
pub const POD_NETWORK: &str = "sampan.io/pod-network";
/// On the source of a route: the `wan` and `metered` nodes that get its Secrets, with commas between.
pub const SERVE_ON: &str = "sampan.io/serve-on";
pub const SERVICELB_CLASS: &str = "sampan.io/servicelb";
pub const TRAFFIC_ALLOWANCE: &str = "sampan.io/traffic-allowance";
pub const TRAFFIC_BOOT_ID: &str = "sampan.io/traffic-boot-id";
pub const TRAFFIC_BYTES: &str = "sampan.io/traffic-bytes";
pub const TRAFFIC_COUNTER: &str = "sampan.io/traffic-counter";
pub const TRAFFIC_INTERFACE: &str = "sampan.io/traffic-interface";
pub const TRAFFIC_MONTH: &str = "sampan.io/traffic-month";
/// On a metered Node: the nodes whose Pods did not answer its last probe, with commas between.
pub const UNREACHABLE_NODES: &str = "sampan.io/unreachable-nodes";
/// Marks the leader's EndpointSlices of DNS. It withdraws no others.
pub const WRITTEN_BY_LEADER: &str = "sampan.io/written-by-leader";

// Volumes and backups

/// On a claim: `false` opts out. On a static PersistentVolume: `true` opts in.
pub const BACKUP: &str = "sampan.io/backup";
/// On a claim: `false` opts out, and `true` also allows the upload over a metered link.
pub const BACKUP_BEFORE_UPDATES: &str = "sampan.io/backup-before-updates";
/// On the namespace `kube-system`: the lineage without the UID. There it outlasts `sampan backup setup --off`.
pub const BACKUP_BRANCH: &str = "sampan.io/backup-branch";
pub const BACKUP_EXCLUDE: &str = "sampan.io/backup-exclude";
pub const BACKUP_INTERVAL: &str = "sampan.io/backup-interval";
/// On each static PersistentVolume: the repositories that are directories, one on each line. A kubelet cannot read their Secrets.
pub const BACKUP_REPOSITORIES: &str = "sampan.io/backup-repositories";
/// On a PersistentVolume: how its backups went.
pub const BACKUP_STATUS: &str = "sampan.io/backup-status";
/// On a PersistentVolume that kubelets must not mount: the reason.
pub const HOLD: &str = "sampan.io/hold";
/// Beside [`HOLD`]: when its command last said that it makes progress.
pub const HOLD_RENEWED: &str = "sampan.io/hold-renewed";
pub const LOCAL_PATH_PROVISIONER: &str = "sampan.io/local-path";
/// On a Node: its report to the `local-path` controller.
pub const LOCAL_VOLUMES: &str = "sampan.io/local-volumes";
/// The only node that may mount the volume. Another may have an old copy at the same path.
pub const MOVED_TO: &str = "sampan.io/moved-to";
/// Before the name of a hold. The value has the reason in its first line, and a path in each further one.
pub const PATH_HOLD_PREFIX: &str = "path-hold.sampan.io/";
/// On a StorageClass: `true` accepts `ReadWriteMany` claims, whose Pods then all run on one node.
pub const READ_WRITE_MANY: &str = "sampan.io/read-write-many";
/// On a PersistentVolume after `sampan restore --from`, until its data is there: the time to restore, `latest` or `in-use`.
pub const RECOVER: &str = "sampan.io/recover";
/// On a Job that the move of an app without volumes has suspended, and has to resume.
pub const SUSPENDED_BY_MOVE: &str = "sampan.io/suspended-by-move";
/// On a Kustomization or HelmRelease of Flux that an undo has suspended: the app, as `NAMESPACE/NAME`.
pub const SUSPENDED_BY_UNDO: &str = "sampan.io/suspended-by-undo";
/// On a static PersistentVolume that a move has created again: the UID by which its snapshots know it.
pub const ORIGINAL_UID: &str = "sampan.io/original-uid";
/// Keeps a ReplicatedVolume while a PersistentVolume refers to it, and until its nodes have deleted their copies.
pub const REPLICAS_FINALIZER: &str = "sampan.io/replicas";
pub const REPLICATED_PROVISIONER: &str = "sampan.io/replicated";
/// On a claim that a restore has created: the claim whose snapshot it got.
pub const RESTORED_FROM: &str = "sampan.io/restored-from";
/// On a workload: the image that may start although a newer one has written its data.
pub const START_ON_NEWER_DATA: &str = "sampan.io/start-on-newer-data";
/// On the CRD of ReplicatedVolume. 0.3.0's has none.
pub const STORAGE_SCHEMA_REVISION: &str = "storage.sampan.io/schema-revision";
/// On a StorageClass or a PersistentVolume: `false` deletes the data at once.
pub const TRASH: &str = "sampan.io/trash";
/// On a workload: the ID of the update that an undo has taken back. An unchanged manifest or HelmChart then leaves it alone.
pub const UNDONE_UPDATE: &str = "sampan.io/undone-update";
/// On a Node: its [`Inventory`](crate::inventory::Inventory).
pub const UNUSED_VOLUMES: &str = "sampan.io/unused-volumes";
/// On each PersistentVolume that gets these snapshots: the max pause of its Pods. So a node needs no access to the policy.
pub const UPDATE_PAUSE_MILLIS: &str = "sampan.io/update-pause-millis";
pub const VOLUME_HOLD: &str = "sampan.io/volume-hold";
/// On a PersistentVolume.
pub const VOLUME_NODE: &str = "sampan.io/node";
pub const VOLUME_REPORT_PREFIX: &str = "volume-report.sampan.io/";
pub const VOLUME_TASK_PREFIX: &str = "volume-task.sampan.io/";
