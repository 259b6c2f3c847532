//! The OpenAPI paths and operations of a resource.

use sampan_api::ResourceDef;
use sampan_api::registry::{ServedVersion, SubresourceDef};
use sampan_api::resource::Verb;
use serde_json::{Value, json};

use super::definitions::Definitions;
use super::operation::{self, JSON, Operation, OperationBody, PROTOBUF, YAML};
use super::parameters;
use crate::streams;
use crate::url::root;

type Names = &'static [&'static str];

const LIST: Names = &[
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
    "watch",
];
const WRITE: Names = &["dryRun", "fieldManager", "fieldValidation"];
const PATCH: Names = &["dryRun", "fieldManager", "fieldValidation", "force"];
const DELETE: Names = &[
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];
const DELETE_COLLECTION: Names = &[
    "continue",
    "dryRun",
    "fieldSelector",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "labelSelector",
    "limit",
    "orphanDependents",
    "propagationPolicy",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
];

/// The query parameters of the streaming subresources.
const OF_STREAMS: &[(&str, Names)] = &[
    ("attach", &["container", "stderr", "stdin", "stdout", "tty"]),
    (
        "exec",
        &["command", "container", "stderr", "stdin", "stdout", "tty"],
    ),
    (
        "log",
        &[
            "container",
            "follow",
            "insecureSkipTLSVerifyBackend",
            "limitBytes",
            "pretty",
            "previous",
            "sinceSeconds",
            "stream",
            "tailLines",
            "timestamps",
        ],
    ),
    ("portforward", &["ports"]),
    ("proxy", &["path"]),
];

const ANYTHING: Names = &["*/*"];
const PLAIN: Names = &[JSON, YAML];
const OBJECT: Names = &[JSON, YAML, PROTOBUF];
const LOG: Names = &["text/plain", JSON, YAML, PROTOBUF];
const EVENTS: Names = &[
    JSON,
    YAML,
    PROTOBUF,
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];
const PATCHES: Names = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];
const PATCHES_OF_CUSTOM: Names = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
];

/// The HTTP methods of connect operations.
const METHODS: Names = &["delete", "get", "head", "options", "patch", "post", "put"];

/// How a verb is represented as an operation.
struct VerbSpec {
    verb: Verb,
    method: &'static str,
    action: &'static str,
    /// The prefix of the operation ID.
    word: &'static str,
    parameters: Names,
    codes: &'static [u16],
}

const fn form(
    verb: Verb,
    (method, action, word): (&'static str, &'static str, &'static str),
    parameters: Names,
    codes: &'static [u16],
) -> VerbSpec {
    VerbSpec {
        verb,
        method,
        action,
        word,
        parameters,
        codes,
    }
}

#[rustfmt::skip]
const FORMS: &[VerbSpec] = &[
    form(Verb::List, ("get", "list", "list"), LIST, &[200]),
    form(Verb::Create, ("post", "post", "create"), WRITE, &[200, 201, 202]),
    form(Verb::DeleteCollection, ("delete", "deletecollection", "delete"), DELETE_COLLECTION, &[200]),
    form(Verb::Get, ("get", "get", "read"), &[], &[200]),
    form(Verb::Update, ("put", "put", "replace"), WRITE, &[200, 201]),
    form(Verb::Patch, ("patch", "patch", "patch"), PATCH, &[200, 201]),
    form(Verb::Delete, ("delete", "delete", "delete"), DELETE, &[200, 202]),
];

const ON_COLLECTION: &[Verb] = &[Verb::List, Verb::Create, Verb::DeleteCollection];
const ON_OBJECT: &[Verb] = &[Verb::Get, Verb::Update, Verb::Patch, Verb::Delete];
const ON_SUBRESOURCE: &[Verb] = &[Verb::Get, Verb::Update, Verb::Patch, Verb::Create];

/// Builds the paths of one resource.
struct PathBuilder<'a> {
    def: &'a ResourceDef,
    served: &'a ServedVersion,
    kind: String,
    definitions: &'a mut Definitions,
    out: Vec<(String, Value)>,
}

/// An operation's path parameters, scope and subresource.
#[derive(Clone, Copy, Default)]
struct OperationTarget<'a> {
    in_path: Names,
    /// `Namespaced` where a namespace is in the path.
    scope: &'static str,
    subresource: Option<&'a SubresourceDef>,
}

/// The paths of a resource, with their path items.
pub(super) fn of_resource(
    def: &ResourceDef,
    served: &ServedVersion,
    definitions: &mut Definitions,
) -> Vec<(String, Value)> {
    let Some(kind) = definitions.kind_name(def, served) else {
        return Vec::new();
    };
    let mut row = PathBuilder {
        def,
        served,
        kind,
        definitions,
        out: Vec::new(),
    };
    row.add_all();
    row.out
}

impl PathBuilder<'_> {
    fn add_all(&mut self) {
        let (def, root) = (self.def, root(&self.served.group, &self.served.version));
        let plural = &def.plural;
        let everywhere = format!("{root}/{plural}");
        let (base, in_path, scope): (String, Names, _) = if def.is_namespaced() {
            self.add_list(&everywhere);
            let base = format!("{root}/namespaces/{{namespace}}/{plural}");
            (base, &["namespace"], "Namespaced")
        } else {
            (everywhere.clone(), &[], "")
        };
        let collection = OperationTarget {
            in_path,
            scope,
            subresource: None,
        };
        let object = OperationTarget {
            in_path: match in_path.is_empty() {
                true => &["name"],
                false => &["name", "namespace"],
            },
            ..collection
        };
        self.add(base.clone(), ON_COLLECTION, &def.verbs, collection);
        self.add(format!("{base}/{{name}}"), ON_OBJECT, &def.verbs, object);
        for subresource in &def.subresources {
            let path = format!("{base}/{{name}}/{}", subresource.name);
            let place = OperationTarget {
                subresource: Some(subresource),
                ..object
            };
            if streams::is_stream(def, &subresource.name) {
                self.add_stream(&path, subresource, place);
            } else {
                self.add(path, ON_SUBRESOURCE, &subresource.verbs, place);
            }
        }
        if def.allows(Verb::Watch) && !def.is_custom() {
            self.add_watches(&root, collection, object);
        }
    }

    fn insert(&mut self, path: String, kind: &str, operations: &[Operation]) {
        if !operations.is_empty() {
            let item = operation::item(self.definitions.flavor(), kind, operations);
            self.out.push((path, item));
        }
    }

    fn add(&mut self, path: String, verbs: &[Verb], allowed: &[Verb], place: OperationTarget<'_>) {
        let forms = FORMS.iter().filter(|form| {
            // The order of the verbs does not matter, in these lists or within a path.
            verbs.contains(&form.verb) && allowed.contains(&form.verb)
        });
        let operations: Vec<Operation> = forms.map(|form| self.operation(form, place)).collect();
        let own = place.subresource.and_then(|one| one.kind.as_ref());
        let kind = own.map_or_else(|| self.def.kind.to_string(), |kind| kind.kind.to_string());
        self.insert(path, &kind, &operations);
    }

    /// A list over all namespaces.
    fn add_list(&mut self, path: &str) {
        let list = FORMS.iter().find(|form| form.verb == Verb::List);
        let Some(list) = list.filter(|_| self.def.allows(Verb::List)) else {
            return;
        };
        let mut operation = self.operation(list, OperationTarget::default());
        operation.id.push_str("ForAllNamespaces");
        let kind = self.def.kind.to_string();
        self.insert(path.to_owned(), &kind, &[operation]);
    }

    fn gvk(&self, subresource: Option<&SubresourceDef>) -> Value {
        match subresource.and_then(|one| one.kind.as_ref()) {
            Some(kind) => json!({"group": kind.group, "version": kind.version, "kind": kind.kind}),
            None => {
                json!({"group": self.served.group, "version": self.served.version, "kind": self.def.kind})
            }
        }
    }

    fn name(&self, word: &str, rest: &str) -> String {
        format!("{word}{}{rest}", camel_version(self.served))
    }

    fn operation(&mut self, form: &VerbSpec, place: OperationTarget<'_>) -> Operation {
        let def = self.def;
        let sub = place.subresource;
        let own = sub.and_then(|one| one.kind.as_ref());
        let own = own.and_then(|kind| {
            let (group, version) = (&kind.group, &kind.version);
            self.definitions.builtin_kind(group, version, &kind.kind)
        });
        let kind = own.unwrap_or_else(|| self.kind.clone());
        let object = match form.verb {
            Verb::Delete if def.strategy.shows_deleted() => self.definitions.reference(&kind),
            Verb::Delete | Verb::DeleteCollection => self.definitions.meta("Status"),
            Verb::List => self.definitions.reference(&format!("{kind}List")),
            _ => self.definitions.reference(&kind),
        };
        let body = match form.verb {
            Verb::Create | Verb::Update => Some((self.definitions.reference(&kind), true)),
            Verb::Patch => Some((self.definitions.meta("Patch"), true)),
            Verb::Delete | Verb::DeleteCollection => {
                Some((self.definitions.meta("DeleteOptions"), false))
            }
            _ => None,
        };
        let what = capitalized(sub.map_or("", |one| &one.name));
        let middle = match form.verb {
            Verb::DeleteCollection => "Collection",
            _ => "",
        };
        let rest = format!("{middle}{}{}{what}", place.scope, def.kind);
        let custom = def.is_custom();
        let codes = form.codes.iter().filter(|code| {
            // The documentation of custom resources lists no 201 for a patch.
            !(custom && form.verb == Verb::Patch && **code == 201)
        });
        let mut parameters: Vec<&'static str> = form.parameters.to_vec();
        parameters.extend(place.in_path);
        parameters.push("pretty");
        parameters.sort_unstable();
        Operation {
            method: form.method,
            id: self.name(form.word, &rest),
            description: describe(form.verb, def, sub.map_or("", |one| &one.name)),
            tag: tag(self.served),
            action: Some((form.action, self.gvk(sub))),
            parameters,
            body: body.map(|(schema, required)| OperationBody { schema, required }),
            responses: codes.map(|code| (*code, object.clone())).collect(),
            consumes: match (form.verb, custom) {
                (Verb::Patch, false) => PATCHES,
                (Verb::Patch, true) => PATCHES_OF_CUSTOM,
                (_, true) => PLAIN,
                _ => ANYTHING,
            },
            produces: match form.verb {
                _ if custom => PLAIN,
                Verb::List => EVENTS,
                _ => OBJECT,
            },
        }
    }

    fn add_stream(&mut self, path: &str, subresource: &SubresourceDef, place: OperationTarget<'_>) {
        let options = OF_STREAMS
            .iter()
            .find(|(name, _)| subresource.name == *name);
        let mut parameters = options.map_or_else(Vec::new, |(_, names)| names.to_vec());
        parameters.extend(place.in_path);
        parameters.sort_unstable();
        let is_log = subresource.kind.is_none();
        let is_proxy = subresource.name == "proxy";
        let methods = METHODS.iter().copied();
        let methods = methods.filter(|method| match (is_log, is_proxy) {
            (true, _) => *method == "get",
            (_, true) => true,
            _ => matches!(*method, "get" | "post"),
        });
        let what = format!(
            "{}{}{}",
            place.scope,
            self.def.kind,
            capitalized(&subresource.name)
        );
        let operations: Vec<Operation> = methods
            .map(|method| Operation {
                method,
                id: match is_log {
                    true => self.name("read", &what),
                    false => self.name("connect", &format!("{}{what}", capitalized(method))),
                },
                description: match is_log {
                    true => describe(Verb::Get, self.def, &subresource.name),
                    false => format!(
                        "connect {} requests to {} of {}",
                        method.to_uppercase(),
                        subresource.name,
                        self.def.kind
                    ),
                },
                tag: tag(self.served),
                action: Some((
                    if is_log { "get" } else { "connect" },
                    self.gvk(Some(subresource)),
                )),
                parameters: parameters.clone(),
                body: None,
                responses: vec![(200, json!({"type": "string"}))],
                consumes: ANYTHING,
                produces: if is_log { LOG } else { ANYTHING },
            })
            .collect();
        let kind = subresource.kind.as_ref();
        let kind = kind.map_or_else(|| self.def.kind.to_string(), |kind| kind.kind.to_string());
        self.insert(path.to_owned(), &kind, &operations);
        if is_proxy {
            let with_path = operations.into_iter().map(|mut one| {
                one.id.push_str("WithPath");
                one.parameters.push(parameters::PATH);
                one
            });
            let with_path: Vec<Operation> = with_path.collect();
            self.insert(format!("{path}/{{path}}"), &kind, &with_path);
        }
    }

    /// Adds the deprecated `/watch/` paths.
    fn add_watches(
        &mut self,
        root: &str,
        collection: OperationTarget<'_>,
        object: OperationTarget<'_>,
    ) {
        let def = self.def;
        let (plural, kind) = (&def.plural, &def.kind);
        let scope = collection.scope;
        let base = match def.is_namespaced() {
            true => format!("{root}/watch/namespaces/{{namespace}}/{plural}"),
            false => format!("{root}/watch/{plural}"),
        };
        let all = ("watch individual changes to a list of", ".");
        let one = (
            "watch changes to an object of kind",
            ", filtered to a single item with the 'fieldSelector' parameter.",
        );
        let mut places = vec![
            (
                base.clone(),
                "watchlist",
                format!("{scope}{kind}List"),
                all,
                collection,
            ),
            (
                format!("{base}/{{name}}"),
                "watch",
                format!("{scope}{kind}"),
                one,
                object,
            ),
        ];
        if def.is_namespaced() {
            let path = format!("{root}/watch/{plural}");
            let id = format!("{kind}ListForAllNamespaces");
            places.push((path, "watchlist", id, all, OperationTarget::default()));
        }
        for (path, action, id, (text, end), place) in places {
            let mut parameters = LIST.to_vec();
            parameters.extend(place.in_path);
            parameters.push("pretty");
            parameters.sort_unstable();
            let operation = Operation {
                method: "get",
                id: self.name("watch", &id),
                description: format!(
                    "{text} {kind}. deprecated: use the 'watch' parameter with a list operation instead{end}"
                ),
                tag: tag(self.served),
                action: Some((action, self.gvk(None))),
                parameters,
                body: None,
                responses: vec![(200, self.definitions.meta("WatchEvent"))],
                consumes: ANYTHING,
                produces: EVENTS,
            };
            let kind = kind.to_string();
            self.insert(path, &kind, &[operation]);
        }
    }
}

fn describe(verb: Verb, def: &ResourceDef, subresource: &str) -> String {
    let kind = &def.kind;
    let of = match subresource {
        "" => String::new(),
        name => format!("{name} of "),
    };
    match verb {
        Verb::List if def.allows(Verb::Watch) && !def.is_custom() => {
            format!("list or watch objects of kind {kind}")
        }
        Verb::List => format!("list objects of kind {kind}"),
        Verb::Create => format!("create {of}{}{kind}", article(kind)),
        Verb::Delete => format!("delete {of}{}{kind}", article(kind)),
        Verb::DeleteCollection => format!("delete collection of {kind}"),
        Verb::Update => format!("replace {of}the specified {kind}"),
        Verb::Patch => format!("partially update {of}the specified {kind}"),
        Verb::Get | Verb::Watch => format!("read {of}the specified {kind}"),
    }
}

fn article(kind: &str) -> &'static str {
    if kind.ends_with('s') && !kind.ends_with("ss") {
        ""
    } else if kind.starts_with(['A', 'E', 'I', 'O', 'U']) {
        "an "
    } else {
        "a "
    }
}

pub(super) fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map_or_else(String::new, |first| {
        first.to_uppercase().chain(characters).collect()
    })
}

/// `rbacAuthorization` for `rbac.authorization.k8s.io`; the core group is `core`.
pub(super) fn camel_group(group: &str) -> String {
    let group = match group {
        "" => "core",
        group => group.strip_suffix(".k8s.io").unwrap_or(group),
    };
    let mut parts = group.split(|c: char| !c.is_alphanumeric() && c != '_');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, part| all + &capitalized(part))
}

/// `AppsV1`, `CoreV1`.
pub(super) fn camel_version(served: &ServedVersion) -> String {
    let group = capitalized(&camel_group(&served.group));
    format!("{group}{}", capitalized(&served.version))
}

pub(super) fn tag(served: &ServedVersion) -> String {
    format!("{}_{}", camel_group(&served.group), served.version)
}
