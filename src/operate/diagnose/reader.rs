//! The rules' view of the facts. It records the queries that are pending or failed, and the layers that were checked.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use sampan_message::{Command, ProjectFlags, Style, command};
use sampan_types::project_start::project_flags;
use serde_json::Value;

use crate::facts::{EventField, Fact, Facts, Failure, Query};
use crate::index::IndexKey;
use crate::json::{Json, event_time};
use crate::kind::{Kind, Subject};
use crate::memo::Memo;
use crate::report::{Diagnosis, Finding, Layer, State, Step};
use crate::text::{Text, list, text};
use crate::url::Url;

/// How many dependencies deep a diagnosis goes. They may form a cycle.
const MAX_DEPTH: u8 = 2;
/// How many healthy containers have their log read.
const MAX_LOGS: u8 = 4;

/// A fact that a rule depends on is missing; the reader knows which.
pub(crate) struct MissingFact;

pub(crate) type Outcome = Result<Option<Finding>, MissingFact>;
pub(crate) type Check = fn(&Reader<'_>, &Value) -> Outcome;
/// A check and the layer that it covers; `Layer::None` for one that follows the chain to other objects.
pub(crate) type Rule = (Layer, Check);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Adds detail to a verdict.
    Detail,
    /// A verdict depends on it.
    Required,
}

/// The queries that rules have read and that have no response yet.
pub(crate) type Pending = RefCell<BTreeMap<Query, Need>>;

/// What a reader could not read, check or explain.
#[derive(Debug, Clone)]
pub(crate) struct Omissions {
    gaps: BTreeMap<Query, (Need, Failure)>,
    unchecked: BTreeSet<Text>,
    doubts: BTreeSet<Text>,
}

pub(crate) struct Reader<'a> {
    pub(crate) facts: &'a Facts,
    pending: &'a Pending,
    /// The subject's namespace.
    namespace: String,
    gaps: RefCell<BTreeMap<Query, (Need, Failure)>>,
    /// Aspects that no query can check.
    unchecked: RefCell<BTreeSet<Text>>,
    steps: RefCell<Vec<Step>>,
    notes: RefCell<Vec<Text>>,
    /// Signs of trouble without a known cause.
    doubts: RefCell<BTreeSet<Text>>,
    /// The object or URL under diagnosis. An overview has neither.
    pub(crate) subject: Option<&'a Subject>,
    pub(crate) url: Option<&'a Url>,
    depth: Cell<u8>,
    logs: Cell<u8>,
    /// How often a rule has left something out.
    omissions: Cell<usize>,
    /// The Ingress that was compiled last, and whether the built-in ingress serves it.
    last_served: RefCell<Option<(Subject, bool)>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(facts: &'a Facts, pending: &'a Pending, namespace: &str) -> Self {
        Self {
            facts,
            pending,
            namespace: namespace.to_owned(),
            gaps: RefCell::default(),
            unchecked: RefCell::default(),
            steps: RefCell::default(),
            notes: RefCell::default(),
            doubts: RefCell::default(),
            subject: None,
            url: None,
            depth: Cell::new(0),
            logs: Cell::new(0),
            omissions: Cell::new(0),
            last_served: RefCell::default(),
        }
    }

    pub(crate) fn is_subject(&self, kind: Kind, object: &Value) -> bool {
        self.subject == Some(&Subject::of(kind, object))
    }

    /// Whether the user has named an object or a URL, which an overview has not.
    pub(crate) fn has_target(&self) -> bool {
        self.subject.is_some() || self.url.is_some()
    }

    /// Looks at objects beside the subject. Only their findings and doubts count, not what could not be checked there.
    pub(crate) fn aside(&self, look: impl FnOnce(&Self) -> Option<Finding>) -> Option<Finding> {
        let other = self.detached();
        let finding = look(&other);
        self.doubts.borrow_mut().extend(other.doubts.take());
        finding
    }

    /// A reader without a subject, of which nothing enters this one's report.
    pub(crate) fn detached(&self) -> Self {
        Self::new(self.facts, self.pending, &self.namespace)
    }

    /// Evaluates something about an object of the facts. Once that has waited for no fact, `memo` has the result.
    pub(crate) fn once<T: Clone>(
        &self,
        memo: &Memo<usize, T>,
        object: &Value,
        evaluate: impl FnOnce(&Pending) -> T,
    ) -> T {
        // A response never moves, so its address identifies an object.
        let address = std::ptr::from_ref(object).addr();
        memo.get(&address).unwrap_or_else(|| {
            let pending = Pending::default();
            let result = evaluate(&pending);
            if pending.borrow().is_empty() {
                memo.insert(address, result.clone());
            }
            for (query, need) in pending.into_inner() {
                self.wait_for(query, need);
            }
            result
        })
    }

    /// A reader for an object in this namespace, which starts with the layers, gaps and pending queries of this one.
    pub(crate) fn continued<'p>(&self, pending: &'p Pending, namespace: &str) -> Reader<'p>
    where
        'a: 'p,
    {
        pending.replace(self.pending.borrow().clone());
        Reader {
            steps: self.steps.clone(),
            gaps: self.gaps.clone(),
            ..Reader::new(self.facts, pending, namespace)
        }
    }

    /// Whether one more log of a container without symptoms may be read. An overview reads none.
    pub(crate) fn take_log(&self) -> bool {
        self.subject.is_some() && self.logs.replace(self.logs.get().saturating_add(1)) < MAX_LOGS
    }

    /// Follows a dependency, unless that goes too deep.
    pub(crate) fn nested(&self, follow: impl FnOnce() -> Option<Finding>) -> Option<Finding> {
        let depth = self.depth.replace(self.depth.get() + 1);
        let finding = (depth < MAX_DEPTH).then(follow).flatten();
        self.depth.set(depth);
        finding
    }

    /// For a sign of trouble that no rule explains. The verdict then shows it instead of saying "healthy".
    pub(crate) fn doubt(&self, sign: impl Into<Text>) {
        self.doubts.borrow_mut().insert(sign.into());
    }

    /// Many users may not list all namespaces, which is no gap.
    pub(crate) fn namespaces_with(&self, kind: Kind, name: &str) -> Vec<&'a str> {
        let found = self.fact(&Query::Named(kind, name.to_owned()), Need::Detail);
        let all = found
            .ok()
            .and_then(|fact| fact.as_ref().ok())
            .map_or(&[][..], |list| list.list("items"));
        all.iter().map(Json::namespace).collect()
    }

    /// A remark for a missing object that exists in another namespace, or nothing.
    pub(crate) fn elsewhere(&self, kind: Kind, namespace: &str, name: &str) -> String {
        let mut others = self.namespaces_with(kind, name);
        others.retain(|other| *other != namespace);
        match others.is_empty() {
            true => String::new(),
            false => format!(
                "; there is one in namespace {}, but it must be in {namespace}",
                crate::json::join(others)
            ),
        }
    }

    /// For rules to which a failure means something. It counts as a gap only if they call [`Self::record_gap`].
    pub(crate) fn fact(&self, query: &Query, need: Need) -> Result<&'a Fact, MissingFact> {
        let fact = self.facts.responses.get(query);
        fact.ok_or_else(|| self.wait_for(query.clone(), need))
    }

    fn wait_for(&self, query: Query, need: Need) -> MissingFact {
        let mut pending = self.pending.borrow_mut();
        let entry = pending.entry(query).or_insert(need);
        *entry = need.max(*entry);
        MissingFact
    }

    /// Whether any rule waits for a fact.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    /// For a finding that harms nothing: a remark if the user has named the object, and else a note, which hides no cause.
    pub(crate) fn remark(&self, kind: Kind, object: &Value, finding: Finding) -> Option<Finding> {
        if self.is_subject(kind, object) {
            return Some(finding.warning().intended());
        }
        self.note(finding.cause);
        None
    }

    pub(crate) fn record_gap(&self, query: Query, need: Need, failure: &Failure) -> MissingFact {
        // A user who is confined to a namespace still gets a verdict on what is in it.
        let is_own = matches!(&query, Query::Get(_, namespace, _) | Query::List(_, namespace) if *namespace == self.namespace);
        let need = match failure.code() {
            Some(403) if !is_own => Need::Detail,
            _ => need,
        };
        self.omissions.set(self.omissions.get() + 1);
        let mut gaps = self.gaps.borrow_mut();
        let entry = gaps.entry(query).or_insert((need, failure.clone()));
        entry.0 = need.max(entry.0);
        MissingFact
    }

    /// For what a rule has no means to check. The verdict then names it instead of saying "healthy".
    pub(crate) fn mark_unchecked(&self, what: impl Into<Text>) -> MissingFact {
        self.omissions.set(self.omissions.get() + 1);
        self.unchecked.borrow_mut().insert(what.into());
        MissingFact
    }

    /// All that was not tried or could not be read.
    pub(crate) fn omitted(&self) -> Vec<String> {
        if self.facts.is_passive {
            return vec!["logs, Secrets and requests to apps, which only sampan why tries".into()];
        }
        let gaps = self.gaps.borrow();
        let unread = gaps.keys().map(|query| Text::from(query.to_string()));
        let all = unread.chain(self.unchecked.borrow().clone());
        all.map(|what| what.show()).collect()
    }

    pub(crate) fn omissions(&self) -> Omissions {
        Omissions {
            gaps: self.gaps.borrow().clone(),
            unchecked: self.unchecked.borrow().clone(),
            doubts: self.doubts.borrow().clone(),
        }
    }

    /// An overview is only as complete as the diagnoses in it, which report their own required facts.
    pub(crate) fn inherit(&self, omissions: Omissions) {
        for (query, (_, failure)) in omissions.gaps {
            self.record_gap(query, Need::Detail, &failure);
        }
        self.unchecked.borrow_mut().extend(omissions.unchecked);
        self.doubts.borrow_mut().extend(omissions.doubts);
    }

    pub(crate) fn read(&self, query: Query, need: Need) -> Result<&'a Value, MissingFact> {
        let fact = self.fact(&query, need)?.as_ref();
        fact.map_err(|failure| self.record_gap(query, need, failure))
    }

    /// `None` if the object does not exist.
    pub(crate) fn lookup(
        &self,
        (kind, namespace, name): (Kind, &str, &str),
        need: Need,
    ) -> Result<Option<&'a Value>, MissingFact> {
        // An object that the list lacks may be newer than the list.
        if self.lists_all(kind) && ![Kind::ConfigMap, Kind::Secret, Kind::Lease].contains(&kind) {
            let listed = self.fact(&Query::List(kind, String::new()), need)?;
            let all = listed.as_ref().map_or(&[][..], |list| list.list("items"));
            let mut named = self
                .facts
                .indexes
                .find(all, IndexKey::Name, &[name])
                .into_iter();
            if let Some(object) = named.find(|one| ["", one.namespace()].contains(&namespace)) {
                return Ok(Some(object));
            }
        }
        let query = Query::Get(kind, namespace.to_owned(), name.to_owned());
        match self.fact(&query, need)? {
            Ok(object) => Ok(Some(object)),
            Err(Failure::Status(404, _)) => Ok(None),
            Err(failure) => Err(self.record_gap(query, need, failure)),
        }
    }

    pub(crate) fn get(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<&'a Value>, MissingFact> {
        self.lookup((kind, namespace, name), Need::Required)
    }

    /// `None` if the object does not exist or cannot be read.
    pub(crate) fn find(&self, kind: Kind, namespace: &str, name: &str) -> Option<&'a Value> {
        self.lookup((kind, namespace, name), Need::Detail).ok()?
    }

    /// Whether one list of a kind serves all namespaces: always inside a server, and otherwise once it has been read.
    fn lists_all(&self, kind: Kind) -> bool {
        self.facts.is_passive
            || matches!(
                self.facts.responses.get(&Query::List(kind, String::new())),
                Some(Ok(_))
            )
    }

    /// Compiles an Ingress once for all rules, unless that has left something out.
    pub(crate) fn is_served(
        &self,
        ingress: Subject,
        check: impl FnOnce() -> Result<bool, MissingFact>,
    ) -> Result<bool, MissingFact> {
        if let Some((_, known)) = self
            .last_served
            .borrow()
            .as_ref()
            .filter(|(of, _)| *of == ingress)
        {
            return Ok(*known);
        }
        let omissions = self.omissions.get();
        let is_served = check()?;
        self.last_served
            .replace((self.omissions.get() == omissions).then_some((ingress, is_served)));
        Ok(is_served)
    }

    fn items(&self, kind: Kind, namespace: &str, need: Need) -> Result<&'a [Value], MissingFact> {
        if self.lists_all(kind) {
            let list = self.read(Query::List(kind, String::new()), need)?;
            return Ok(in_namespace(list.list("items"), kind.scope(namespace)));
        }
        let list = self.read(Query::List(kind, namespace.to_owned()), need)?;
        Ok(list.list("items"))
    }

    pub(crate) fn list(&self, kind: Kind, namespace: &str) -> Result<&'a [Value], MissingFact> {
        self.items(kind, namespace, Need::Required)
    }

    /// Empty if it cannot be read.
    pub(crate) fn list_detail(&self, kind: Kind, namespace: &str) -> &'a [Value] {
        self.items(kind, namespace, Need::Detail).unwrap_or(&[])
    }

    /// The events about an object, newest first.
    pub(crate) fn events(&self, object: &Value) -> Vec<&'a Value> {
        let is_about = |event: &&Value| match event.text("involvedObject.kind") {
            // Kubelets put the node's name in place of its UID.
            "Node" => {
                object.namespace().is_empty() && event.text("involvedObject.name") == object.name()
            }
            _ => event.text("involvedObject.uid") == object.text("metadata.uid"),
        };
        let namespace = Some(object.namespace()).filter(|name| !name.is_empty());
        let all = self.list_detail(Kind::Event, namespace.unwrap_or("default"));
        let candidates = self.facts.indexes.find(
            all,
            IndexKey::InvolvedObject,
            &[object.name(), object.text("metadata.uid")],
        );
        let mut events: Vec<&Value> = candidates.into_iter().rev().filter(is_about).collect();
        events.sort_by_cached_key(|event| std::cmp::Reverse(event_time(event)));
        events
    }

    /// The events with a field of this value. Unlike all events, these rarely change.
    pub(crate) fn events_with(&self, field: EventField, namespace: &str) -> &'a [Value] {
        let scope = if self.facts.is_passive { "" } else { namespace };
        let list = self.read(Query::Events(field, scope.to_owned()), Need::Detail);
        list.map_or(&[], |list| in_namespace(list.list("items"), namespace))
    }

    /// Qualifies a cause that was reached by ruling out `others`, which only events show.
    pub(crate) fn unless_events(&self, object: &Value, cause: Text, others: &str) -> Text {
        match self.items(Kind::Event, object.namespace(), Need::Detail) {
            Ok(_) => cause,
            Err(MissingFact) => {
                text!(
                    "{}; events could not be read, so the cause may also be {others}",
                    cause
                )
            }
        }
    }

    /// The newest event with one of these reasons.
    pub(crate) fn event(&self, object: &Value, reasons: &[&str]) -> Option<&'a Value> {
        let mut events = self.events(object).into_iter();
        events.find(|event| reasons.contains(&event.text("reason")))
    }

    /// Seconds since a timestamp of the object.
    pub(crate) fn age(&self, object: &Value, path: &str) -> Option<i64> {
        Some(self.facts.now - object.time(path)?)
    }

    /// Evidence for a healthy verdict.
    pub(crate) fn note(&self, note: impl Into<Text>) {
        let note = note.into();
        let mut notes = self.notes.borrow_mut();
        if !notes.contains(&note) {
            notes.push(note);
        }
    }

    /// Applies rules in order, up to the first that finds something.
    pub(crate) fn apply(&self, rules: &[Rule], object: &Value) -> Option<Finding> {
        let mut found = None;
        for &(layer, check) in rules {
            let omissions = self.omissions.get();
            let state = match found.is_none().then(|| check(self, object)) {
                None => State::Skipped,
                Some(Err(MissingFact)) => State::Unseen,
                Some(Ok(None)) if self.omissions.get() > omissions => State::Unseen,
                Some(Ok(None)) => State::Ok,
                Some(Ok(finding)) => {
                    found = finding;
                    State::Skipped
                }
            };
            self.record(layer, state);
        }
        found
    }

    /// Like [`Self::apply`], and names the object in the finding's path.
    pub(crate) fn follow(&self, kind: Kind, rules: &[Rule], object: &Value) -> Option<Finding> {
        let mut finding = self.apply(rules, object)?;
        finding.path.insert(0, Subject::of(kind, object));
        Some(finding)
    }

    fn record(&self, layer: Layer, state: State) {
        let mut steps = self.steps.borrow_mut();
        match steps.iter_mut().find(|step| step.layer == layer) {
            Some(step) => step.state = state.max(step.state),
            None if layer == Layer::None => {}
            None => steps.push(Step { layer, state }),
        }
    }

    /// `healthy` is the cause if nothing was found and every fact was read.
    pub(crate) fn conclude(
        self,
        subject: Option<Subject>,
        finding: Option<Finding>,
        healthy: String,
    ) -> Diagnosis {
        let (gaps, unchecked) = (self.gaps.take(), self.unchecked.take());
        let doubts = self.doubts.take();
        let is_partial = !gaps.is_empty() || !unchecked.is_empty() || !doubts.is_empty();
        let blocking = gaps.iter().find(|(_, (need, _))| *need == Need::Required);
        let finding = finding.or_else(|| {
            let (query, (_, failure)) = blocking?;
            Some(crate::rules::cluster::unreadable(&self, query, failure))
        });
        let mut finding = finding.unwrap_or_else(|| {
            let cause = match is_partial {
                _ if !doubts.is_empty() => {
                    text!("No cause was found, but {}", list(doubts.iter().cloned()))
                }
                false => healthy.into(),
                true => text!(
                    "Nothing is wrong in what could be checked, which leaves out {}",
                    list(
                        gaps.keys()
                            .map(|query| Text::from(query.to_string()))
                            .chain(unchecked.clone())
                    )
                ),
            };
            let next = subject.as_ref().map_or_else(
                || command!("kubectl get events -A"),
                |subject| subject.named_in("kubectl describe"),
            );
            let unchecked = unchecked.iter().map(|what| text!("not checked: {}", what));
            Finding::new(Layer::None, cause, next)
                .all(doubts.iter().cloned())
                .all(self.notes.take())
                .all(unchecked)
        });
        self.record(finding.layer, State::Broken);
        let missing = gaps.iter();
        let missing = missing.map(|(query, (_, failure))| text!("not seen: {query}: {failure}"));
        finding.evidence.extend(missing);
        let mut chain = self.steps.take();
        chain.sort_by_key(|step| step.layer);
        // Some rules of later layers run early, but a layer counts as checked only once all of its rules have run.
        for step in chain.iter_mut().filter(|step| step.layer > finding.layer) {
            step.state = State::Skipped;
        }
        finding.next = self.typed(finding.next);
        Diagnosis {
            is_partial,
            url: self.url.cloned(),
            ..Diagnosis::new(subject, finding, chain)
        }
    }

    /// What a command needs in order to choose the Compose project of this namespace.
    pub(crate) fn project(&self, namespace: &str) -> ProjectFlags {
        let lookup = self.lookup((Kind::Namespace, "", namespace), Need::Detail);
        project_flags(lookup.ok().flatten().unwrap_or(&Value::Null), namespace)
    }

    /// The command as the reader of the diagnosis types it. Messages and the published dashboard assume a server.
    pub(crate) fn typed(&self, command: impl Into<Command>) -> Command {
        let is_on_server = self.facts.is_passive
            || self
                .facts
                .local
                .as_ref()
                .is_some_and(|local| local.is_server);
        let style = if is_on_server {
            Style::SERVER
        } else {
            Style::PLAIN
        };
        command.into().in_style(style.with_current_remote())
    }
}

/// The part of a list that is sorted by namespace. An empty namespace means all of it.
fn in_namespace<'a>(all: &'a [Value], namespace: &str) -> &'a [Value] {
    let is_own = |end: Option<&Value>| end.is_some_and(|one| one.namespace() == namespace);
    if namespace.is_empty() || (is_own(all.first()) && is_own(all.last())) {
        return all;
    }
    let start = all.partition_point(|one| one.namespace() < namespace);
    let end = all.partition_point(|one| one.namespace() <= namespace);
    all.get(start..end).unwrap_or_default()
}
