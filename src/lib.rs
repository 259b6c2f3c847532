//! # Sampan: Kubernetes in one small executable
//!
//! This page is the map. The executable is `src/main.rs`; everything else lives in crates directly below `src/`.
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
//! ## Layers
//!
//! A crate may use the crates of lower layers that its row names, and nothing else of ours. `tests/project/layers.rs` holds
//! this table against `cargo metadata`, transitively.
//!
//! | layer | crate | what lives there |
//! |---|---|---|
//! | 0 | `duration` | the parser of Go durations, pure; every crate may use it (`util` re-exports it) |
//! | 0 | `no-histogram` | takes the place of one of openraft's dependencies, which holds 25 MiB |
//! | 0 | `yaml` | the YAML files of users: encodings, documents, and errors that quote no password; pure, and every crate may use it |
//! | 0 | `reasons` | the texts in conditions, events and errors that `sampan why` reads, defined once for writer and reader; pure, and every crate may use it |
//! | 0 | `api` | Kubernetes vocabulary, pure: registry table, schemas, Status, selectors, Quantity, patches, defaulting, validation, codecs, table columns |
//! | 0 | `util` | clock, back-off, supervised tasks, shutdown, metrics, the file watcher, the LRU cache, mountinfo and resolv.conf readers |
//! | 1 | `config` | the option table and resolved settings |
//! | 1 | `pki` | certificate authorities, leaf certificates, tokens, kubeconfig |
//! | 1 | `netlink` | nf_tables, conntrack, links, routes: encoders and one socket |
//! | 1 | `cri` | generated CRI and containerd protocol code, the connection to the runtime |
//! | 1 | `host` | journal of every change made to the host, with its inverse |
//! | 2 | `net` | TLS, HTTP server and client, the axum adapter, health pages, the reverse proxy, upgraded streams, dialers |
//! | 2 | `store` | revisioned key-value log with watch, on SQLite or Raft; bytes only |
//! | 2 | `installer` | `sampan install`: option merging, service files, packages, the list of installed files; the swap of `sampan upgrade` |
//! | 3 | `etcd` | the `store` on an external etcd: its gRPC client, the election of a leader, import and export |
//! | 3 | `client` | `Transport`, informers, listers, work queues, events |
//! | 3 | `apiserver` | HTTP front, filters, the generic registry, admission, watch cache, discovery, subresources |
//! | 4 | `controllers` `scheduler` `kubelet` `proxy` `network` `dns` `ingress` `addons` | the actors: never each other, never `store` or `apiserver` |
//! | 5 | `cluster` | joining nodes and servers, connections between servers, the tunnel, node identity, certificate life cycle, the backup file |
//! | 5 | `failover` | early replacement of a failed node's Pods, and the servers' side of image sharing and imports; uses the filters of `scheduler`, the messages of `kubelet`, the resource of `replication` and the relay of `apiserver` |
//! | 5 | `replication` | replicated volumes: the pure protocol and its simulation, the custom resource, and the node's side on DRBD |
//! | 5 | `issuer` | certificates for the hosts that `ingress` lists: the home CA, ACME, DNS providers |
//! | 6 | `diagnose` `dashboard` | `sampan why`: pure rules over gathered facts; the page that shows them, and the history that it needs. API clients like any other, which share the route compiler of `ingress`, the policy model of `network` and the tolerations of `scheduler` |
//! | 6 | `notify` | sends the problems that `diagnose` lists to the owner, and counts them in a metric; may use `diagnose` and what that may |
//! | 6 | `ops` | backup and restore of the cluster, upgrade, check, inspect and uninstall; may use layers 0 to 5, of the actors `kubelet`, `network` and `dns` |
//! | 6 | `volumes` | the `local-path` and `replicated` provisioners and their trash, the restic repositories, and backup, restore and move of volumes; may use `addons`, `scheduler`, `ops` and what that may |
//! | 6 | `migrate` | `sampan migrate`: reads a k3s machine, decides what carries over, writes a data directory and stops k3s; may use `volumes` and what that may |
//! | 7 | `compose` | `sampan compose`: loads a Compose project, converts it to objects (pure) and applies them; a client that may use every lower layer |
//! | 8 | `daemon` `cli` | the component table; build server and agent from settings; one file per subcommand |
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
//! - Nothing sleeps for luck or polls where an event exists.
//! - All state of a node derives from its `--data-dir`; every change to the host is recorded in the journal first.
//!
//! ## Where do I add …
//!
//! | what | one file | one list entry |
//! |---|---|---|
//! | a component | `src/daemon/components/<name>.rs`: its `Component` (role, identity and permissions, bootstrap objects, health ports) and `start`; larger logic goes into a crate of layer 4, listed in the workspace | `COMPONENTS` in `src/daemon/components.rs`; `--disable`, its help, RBAC, supervision, `/readyz`, `status` and `check` follow |
//! | a kind | – | its row in `src/api/registry/builtin.rs`, its fields as a paragraph of `src/api/data/types.txt`, its texts for `kubectl explain` by its name in `src/apiserver/build.rs`; tests ask for a sample in `tests/it/data/objects.json` |
//! | what a kind does differently | see the next table | |
//! | a subresource or virtual resource with behaviour of its own | `src/apiserver/subresources/<name>.rs` | the lists in `src/apiserver/subresources.rs` |
//! | a component or an option that a trial restore needs | – | `IN_TRIAL` in `src/daemon/components.rs`; `settings_of_trial` in `src/ops/trial.rs` |
//! | a controller | `src/controllers/<name>.rs` | `CONTROLLERS` in `src/controllers/lib.rs`; its permissions, a block of `src/apiserver/auth/bootstrap/policy.txt` |
//! | a flag | – | its row in `src/config/options.rs` (flag, environment, file key and help follow; `cluster_wide` if servers must agree on it) and its field in `src/config/settings.rs`; a test in `src/cli/reference.rs` rewrites `docs/reference` |
//! | an argument of the API server | – | its row and field in `src/config/apiserver/<area>.rs`; a test in `src/cli/reference.rs` rewrites `docs/reference` |
//! | a subcommand | `src/cli/<name>.rs` | `COMMANDS` in `src/cli/lib.rs` |
//! | a cause for `sampan why` | a function in `src/diagnose/rules/<area>.rs`; what it reads is fetched for it | the rule table of its kind |
//! | a filter of the ingress | `src/ingress/filters/<name>.rs` | `FILTERS` in `src/ingress/filters.rs` |
//! | a DNS provider for ACME | `src/issuer/dns/<name>.rs` | `PROVIDERS` in `src/issuer/dns.rs` |
//! | a kind of notification target | a function in `src/notify/kinds.rs` | `KINDS` there |
//! | a scheduler plugin | `src/scheduler/plugins/<name>.rs` | `PLUGINS` in `src/scheduler/plugins.rs` |
//! | an admission plugin | `src/apiserver/admission/<name>.rs` | the chain in `src/apiserver/admission.rs` |
//! | a default role or binding | – | a block of `src/apiserver/auth/bootstrap/policy.txt` |
//! | an end-to-end test | `tests/it/<name>.rs` | `tests/it/main.rs` |
//! | a measurement | `tests/bench/<name>.rs` | `MEASUREMENTS` in `tests/bench/main.rs` |
//!
//! A kind behaves like every other kind until a row says otherwise. A row is found by group and kind, so
//! an entry is one line in the table of what differs:
//!
//! | what differs | table |
//! |---|---|
//! | names, fields that a client may not set, deletion, subresources | `KINDS` and `RESET_FIELDS` in `src/api/kinds.rs` |
//! | defaults that depend on other fields | `src/api/defaults/` |
//! | validation | `RULES` in `src/api/validate/rules.rs` |
//! | columns of `kubectl get` | `src/api/table/<area>.rs` |
//! | a second served version | `src/api/convert.rs` |
//! | fields of features that are off; what older servers do not serve | `src/api/kinds/gated.rs`; `src/api/kinds/skew.rs` |
//! | priority of a new group in discovery | `src/apiserver/aggregation/priority.rs` |
//!
//! Decision records are in `docs/decisions/`.
