//! # Sampan: Kubernetes in one small executable
//!
//! This page is the map. The executable is `src/main.rs`; everything else lives in crates, which the folders of `src/` group.
//!
//! ## What happens on `kubectl apply`
//!
//! 1. **API server** (`apiserver`): authenticate → authorize → decode → default → mutating admission → validate →
//!    validating admission → compare-and-set in the `store`. The watch cache is updated before the writer is answered.
//! 2. **Controllers** (`controllers`) see the change through an informer and write what follows from it.
//! 3. **Scheduler** (`scheduler`) filters and scores nodes and writes a Binding.
//! 4. **Kubelet** (`kubelet`) of that node plans the Pod against what the runtime reports and executes the plan by CRI
//!    (`cri`); the runtime calls our CNI plugin, a shim to the agent's pod network (`network`).
//! 5. Probes run, the Pod becomes Ready, its status goes back through the API.
//! 6. The EndpointSlice controller lists the Pod; the **service proxy** (`proxy`) of every node turns that into nftables
//!    rules; **DNS** (`dns`) answers the name.
//!
//! ## Folders and layers
//!
//! | folder | what it holds |
//! |---|---|
//! | `base/` | what every other folder uses: the Kubernetes vocabulary, the client, settings, PKI, the host |
//! | `control-plane/` | what only a server runs |
//! | `node/` | what runs Pods and connects them |
//! | `builtin/` | what apps need beyond Kubernetes itself, and k3s gets from add-ons |
//! | `storage/` | volumes on the nodes' disks, their replication and their backups |
//! | `operate/` | what installs, joins, backs up, upgrades and explains a cluster |
//! | `daemon/`, `cli/` | the component table, from which server and agent are built; one file for each subcommand |
//!
//! A crate is named after its folder, except that `storage/replicated` and `storage/backup-*` have the prefix `volumes-`.
//! A crate may use crates of lower layers. `tests/project/layers.rs` lists which, and holds that against `cargo metadata`,
//! transitively. The actors, in layer 4, never use each other, `store` or `apiserver`, and `builtin/` and `storage/` use nothing of `operate/`.
//!
//! | crate | layer | what lives there |
//! |---|---|---|
//! | `base/api` | 0 | Kubernetes vocabulary, pure: registry table, schemas, Status, selectors, Quantity, patches, defaulting, validation, codecs, table columns |
//! | `base/util` | 0 | `disk`, the one way to read and replace our files; clock, back-off, supervised tasks, shutdown, metrics, the file watcher, the LRU cache, mountinfo and resolv.conf readers |
//! | `base/duration` | 0 | the parser of Go durations, pure (`util` re-exports it) |
//! | `base/encoding` | 0 | text as editors save it: byte order marks and UTF-16; pure |
//! | `base/yaml` | 0 | the YAML files of users: line ends, documents, and errors that quote no password; pure |
//! | `base/reasons` | 0 | the texts in conditions, events and errors that `sampan why`, the installer or another component reads, defined once for writer and reader; pure |
//! | `base/message` | 0 | the values in a message to the owner: a command and its one renderer, a claim's title, text that others can set |
//! | `base/lock` | 0 | locks between our processes that another account cannot hold; whose a process or an abstract socket is |
//! | `base/config` | 1 | the option table and resolved settings |
//! | `base/pki` | 1 | certificate authorities, leaf certificates, tokens, kubeconfig |
//! | `base/netlink` | 1 | nf_tables, conntrack, links, routes: encoders and one socket |
//! | `base/host` | 1 | journal of every change made to the host, with its inverse; a deadline for mounts that hang; the search for programs |
//! | `base/net` | 2 | TLS, HTTP server and client, the axum adapter, health pages, the reverse proxy, upgraded streams, dialers |
//! | `base/types` | 1 | Sampan's own API: every `sampan.io` key, the one way to define a CRD, and the resources, orders and replies that crates share |
//! | `base/data-dir` | 2 | the data directory's lock and marker files, and the names of data that is set aside |
//! | `base/client` | 3 | `Transport`, informers, listers, work queues, events, and the runtime of all controllers |
//! | `control-plane/store` | 2 | revisioned key-value log with watch, on SQLite or Raft; bytes only |
//! | `control-plane/etcd` | 3 | the `store` on an external etcd: its gRPC client, the election of a leader, import and export |
//! | `control-plane/apiserver` | 3 | HTTP front, filters, the generic registry, admission, watch cache, discovery, subresources |
//! | `control-plane/controllers` | 4 | the controllers of kube-controller-manager, one file each |
//! | `control-plane/scheduler` | 4 | filters, scores, preemption and binding |
//! | `node/cri` | 1 | generated CRI and containerd protocol code, the connection to the runtime, the identity of an image |
//! | `node/kubelet` | 4 | Pods, their volumes, devices, probes and images; the node's status |
//! | `node/network` | 4 | the pod network: CNI plugin, addresses, overlay, NetworkPolicy |
//! | `node/proxy` | 4 | Services as nftables rules |
//! | `node/dns` | 4 | cluster DNS and mDNS |
//! | `builtin/ingress` | 4 | Ingress and Gateway API: the route compiler and the proxy |
//! | `builtin/addons` | 4 | manifests, Helm charts and the service load balancer |
//! | `builtin/issuer` | 5 | certificates for the hosts that `ingress` lists: the home CA, ACME, DNS providers; notices about certificates that nothing renews |
//! | `builtin/updates` | 4 | which images the apps run, the last check for newer ones, and the commands that apply them; a library, not an actor |
//! | `builtin/images` | 5 | the servers' side of image sharing, imports and retention; the check for newer images |
//! | `builtin/failover` | 6 | early replacement of a failed node's Pods |
//! | `builtin/sites` | 6 | which workloads have run at home, and which Pods are at a remote site by accident |
//! | `storage/replication` | 5 | replicated volumes: the pure protocol and its simulation, and the node's side on DRBD |
//! | `storage/volumes` | 5 | the `local-path` provisioner, its trash, and the list of directories that no claim uses |
//! | `storage/replicated` | 6 | the class `replicated`: ties the volumes of `replication` to claims, nodes and Pods |
//! | `storage/backup-core` | 7 | the data of backups and updates, and the pure plans: the order of a claim's copies, retention, restore, the gate before an update, undo |
//! | `storage/backup-repository` | 7 | the restic repositories: set-up, listings, locks, maintenance, the off-site copy |
//! | `storage/backup-node` | 7 | a node's tasks: snapshots, downloads, and the copies from before updates |
//! | `storage/backup-controller` | 7 | the leader's schedule, and each server's answers to a node before an update |
//! | `storage/backup-commands` | 7 | `sampan volume`, `app` and `undo`: `verbs/` has one module for each command, and `parts/` what they share |
//! | `operate/installer` | 2 | `sampan install`: option merging, service files, packages, the list of installed files; the swap of `sampan upgrade` |
//! | `operate/cluster` | 5 | joining nodes and servers, connections between servers, the tunnel, node identity, certificate life cycle, the backup file |
//! | `operate/backup` | 6 | backup and restore of the cluster, trial restores, and the list of replaced data |
//! | `operate/maintenance` | 6 | whether an upgrade, a reboot or a CA rotation may start; the health gate |
//! | `operate/upgrade` | 7 | `sampan upgrade`, of one machine or of the cluster |
//! | `operate/reboot` | 7 | `sampan node reboot` and the weekly window |
//! | `operate/check` | 7 | a node's checks of itself, and the support bundle |
//! | `operate/uninstall` | 6 | `sampan uninstall` and `stop-all` |
//! | `operate/diagnose` | 6 | `sampan why`: pure rules over gathered facts. An API client like any other, which shares the route compiler of `ingress`, the policy model of `network` and the tolerations of `scheduler` |
//! | `operate/dashboard` | 6 | the page that shows what `diagnose` finds, and the history that it needs |
//! | `operate/notify` | 6 | sends the problems that `diagnose` lists to the owner, and counts them in a metric |
//! | `operate/migrate` | 6 | `sampan migrate`: reads a k3s machine, decides what carries over, writes a data directory and stops k3s |
//! | `operate/compose` | 8 | `sampan compose`: loads a Compose project, converts it to objects (pure) and applies them |
//!
//! ## Invariants
//!
//! - Components reach state only through `client`. In one process the in-process transport enters the same pipeline
//!   (authorization, admission, validation) below HTTP and JSON decoding, and each actor has its own identity.
//! - Actors write by create, patch, status and delete of their own fields.
//! - The generic path (store, client, verbs, watch cache, discovery) takes what differs between kinds from the resource
//!   table. A few upstream quirks, such as the wording of errors and warnings, still name their kinds in place.
//! - `api` and every planner are pure: time and seeds are arguments.
//! - An intricate decision is observe → plan → execute, with a pure planner; simple reconcilers write directly.
//! - A controller sees its own writes: the runtime waits until its caches show them, for a bounded time.
//! - A command, a title or others' text enters a message as a value of `message`. Nothing rewrites the finished text.
//! - A member may be one release behind. What needs a newer node calls `require` in `src/base/types/release.rs`, and has no
//!   fallback. Code that only the previous release needs names its expiry in a comment, as `tests/project/expiry.rs` describes.
//! - Nothing sleeps for luck or polls where an event exists.
//! - All state of a node derives from its `--data-dir`; every change to the host is recorded in the journal first.
//!
//! ## Where do I add …
//!
//! | what | one file | one list entry |
//! |---|---|---|
//! | a component | `src/daemon/components/<name>.rs`: its `Component` (role, identity and permissions, bootstrap objects, health ports) and `start`; larger logic goes into a crate of layer 4, listed in the workspace | `COMPONENTS` in `src/daemon/components.rs`; `--disable`, its help, RBAC, supervision, `/readyz`, `status` and `check` follow |
//! | a kind | – | its row in `src/base/api/registry/builtin.rs`, its fields as a paragraph of `src/base/api/data/types.txt`, its texts for `kubectl explain` by its name in `src/control-plane/apiserver/build.rs`; tests ask for a sample in `tests/it/data/objects.json` |
//! | what a kind does differently | see the next table | |
//! | a subresource or virtual resource with behaviour of its own | `src/control-plane/apiserver/subresources/<name>.rs` | the lists in `src/control-plane/apiserver/subresources.rs` |
//! | a conversion of stored data | a function that can be repeated, and a test on a release's data | `MIGRATIONS` in `src/daemon/migrations/server.rs` or `node.rs` |
//! | a component or an option that a trial restore needs | – | `IN_TRIAL` in `src/daemon/components.rs`; `settings_of_trial` in `src/operate/backup/trial.rs` |
//! | a controller | `src/control-plane/controllers/<name>.rs` | `CONTROLLERS` in `src/control-plane/controllers/lib.rs`; its permissions, a block of `src/control-plane/apiserver/auth/bootstrap/policy.txt` |
//! | a label or an annotation | – | `src/base/types/keys.rs` |
//! | a custom resource | `src/base/types/<name>.rs` if two crates read it; see `src/base/types/crd.rs` | its `impl` in `src/base/client/resource.rs` |
//! | a flag | – | its row in `src/base/config/options.rs` (flag, environment, file key and help follow; `cluster_wide` if servers must agree on it) and its field in `src/base/config/settings.rs`; a test in `src/cli/reference.rs` rewrites `docs/reference` |
//! | an argument of the API server | – | its row and field in `src/base/config/apiserver/<area>.rs`; a test in `src/cli/reference.rs` rewrites `docs/reference` |
//! | a subcommand | `src/cli/<name>.rs` | `COMMANDS` in `src/cli/lib.rs` |
//! | a cause for `sampan why` | a function in `src/operate/diagnose/rules/<area>.rs`; what it reads is fetched for it | the rule table of its kind |
//! | a filter of the ingress, for an nginx annotation or a Traefik Middleware | `src/builtin/ingress/filters/<name>.rs` | `FILTERS` in `src/builtin/ingress/filters.rs` |
//! | a key of Compose files | its field in `src/operate/compose/model/service.rs`, read in `src/operate/compose/convert/<area>.rs` | remove it from `KEYS` in `src/operate/compose/convert/keys.rs`; a key that is new to the specification also goes into `src/operate/compose/load/schema.rs` |
//! | a check of `sampan check` | a function in `src/operate/check/rules.rs`; what it reads is a field in `src/operate/check/facts.rs` | `CHECKS` in the first; `status` and the Node's condition follow |
//! | a kind of backup repository | – | its scheme and variables in `src/storage/backup-repository/lib.rs`; its help in `src/cli/backup/repository.rs` |
//! | a DNS provider for ACME | `src/builtin/issuer/dns/<name>.rs` | `PROVIDERS` in `src/builtin/issuer/dns.rs` |
//! | a kind of notification target | a function in `src/operate/notify/kinds.rs` | `KINDS` there |
//! | a scheduler plugin | `src/control-plane/scheduler/plugins/<name>.rs` | `PLUGINS` in `src/control-plane/scheduler/plugins.rs` |
//! | an admission plugin | `src/control-plane/apiserver/admission/<name>.rs` | the chain in `src/control-plane/apiserver/admission.rs` |
//! | a default role or binding | – | a block of `src/control-plane/apiserver/auth/bootstrap/policy.txt` |
//! | an end-to-end test | `tests/it/<group>/<name>.rs` | `tests/it/main.rs` |
//! | a measurement | `tests/bench/client/<name>.rs` | `MEASUREMENTS` in `tests/bench/client/main.rs` |
//!
//! A kind behaves like every other kind until a row says otherwise. A row is found by group and kind, so
//! an entry is one line in the table of what differs:
//!
//! | what differs | table |
//! |---|---|
//! | names, fields that a client may not set, deletion, subresources | `KINDS` and `RESET_FIELDS` in `src/base/api/kinds.rs` |
//! | defaults that depend on other fields | `src/base/api/defaults/` |
//! | validation | `RULES` in `src/base/api/validate/rules.rs` |
//! | columns of `kubectl get` | `src/base/api/table/<area>.rs` |
//! | a second served version | `src/base/api/convert.rs` |
//! | fields of features that are off; what older servers do not serve | `src/base/api/kinds/gated.rs`; `src/base/api/kinds/skew.rs` |
//! | priority of a new group in discovery | `src/control-plane/apiserver/aggregation/priority.rs` |
//!
//! Decision records are in `docs/decisions/`.
