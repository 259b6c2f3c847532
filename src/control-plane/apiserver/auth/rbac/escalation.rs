//! Privilege escalation check for writes of roles and bindings: a user may grant only permissions that they hold.

use std::collections::{BTreeMap, HashMap, HashSet};

use sampan_api::UserInfo;

use super::Rule;

/// The maximum number of missing permissions reported.
const MAX_REPORTED: usize = 1000;
/// After this many search steps the rest counts as missing: a few long lists in one rule yield too many combinations to
/// enumerate.
const MAX_STEPS: usize = 1_000_000;

/// The permissions in `wanted` that `owned` does not cover, checked per verb and resource; at most the first 1,000.
pub fn missing(owned: &[Rule], wanted: &[Rule]) -> Vec<Rule> {
    let mut search = Search {
        steps: 0,
        found: Vec::new(),
    };
    let mut missing: Vec<Rule> = Vec::new();
    for rule in wanted {
        for axes in [of_paths(owned, rule), of_resources(owned, rule)] {
            search.visit(&axes, &mut Vec::new(), None);
            // Order the results by verb first.
            search.found.sort();
            for place in search.found.drain(..) {
                let piece = piece_at(&axes, &place);
                if missing.len() < MAX_REPORTED && !missing.contains(&piece) {
                    missing.push(piece);
                }
            }
        }
        // Once the step limit is reached, the user has not been shown to hold the rest, so all of it counts as missing.
        let is_enough = search.steps >= MAX_STEPS && !missing.is_empty();
        if missing.len() >= MAX_REPORTED || is_enough {
            break;
        }
    }
    compact(missing)
}

/// A bitset over the owned rules.
type Owners = Vec<u64>;

/// For one list field of the owned rules, the rules that contain each value.
struct RuleIndex<'a> {
    by_value: HashMap<&'a str, Owners>,
    /// The rules in which this list is empty.
    silent: Owners,
}

impl<'a> RuleIndex<'a> {
    fn new(owned: &'a [Rule], list: fn(&Rule) -> &[String]) -> Self {
        let nobody = vec![0; owned.len().div_ceil(64)];
        let mut known = Self {
            by_value: HashMap::new(),
            silent: nobody.clone(),
        };
        for (index, rule) in owned.iter().enumerate() {
            let bit = 1 << (index % 64);
            for value in list(rule) {
                let owners = known
                    .by_value
                    .entry(value)
                    .or_insert_with(|| nobody.clone());
                owners[index / 64] |= bit;
            }
            if list(rule).is_empty() {
                known.silent[index / 64] |= bit;
            }
        }
        known
    }

    /// The rules that contain any of `values`.
    fn owners<'v>(&self, values: impl IntoIterator<Item = &'v str>) -> Owners {
        let mut all = vec![0; self.silent.len()];
        for owners in values
            .into_iter()
            .filter_map(|value| self.by_value.get(value))
        {
            join(&mut all, owners);
        }
        all
    }
}

fn join(all: &mut Owners, more: &Owners) {
    all.iter_mut()
        .zip(more)
        .for_each(|(all, more)| *all |= more);
}

/// One list field of a rule. Values covered by the same owned rules are grouped, so that each group is checked once.
struct Axis<'a> {
    set: fn(&mut Rule, String),
    values: Vec<&'a str>,
    alike: BTreeMap<Owners, Vec<usize>>,
}

impl<'a> Axis<'a> {
    fn new(
        list: impl IntoIterator<Item = &'a str>,
        owners_of: impl Fn(&str) -> Owners,
        set: fn(&mut Rule, String),
    ) -> Self {
        let mut seen = HashSet::new();
        let values: Vec<&str> = list
            .into_iter()
            .filter(|value| seen.insert(*value))
            .collect();
        let mut alike: BTreeMap<Owners, Vec<usize>> = BTreeMap::new();
        for (index, value) in values.iter().enumerate() {
            alike.entry(owners_of(value)).or_default().push(index);
        }
        Self { set, values, alike }
    }
}

fn texts(list: &[String]) -> impl Iterator<Item = &str> {
    list.iter().map(String::as_str)
}

fn of_verbs<'a>(owned: &[Rule], rule: &'a Rule) -> Axis<'a> {
    let known = RuleIndex::new(owned, |own| &own.verbs);
    let owners = |verb: &str| known.owners([verb, "*"]);
    Axis::new(texts(&rule.verbs), owners, |piece, verb| {
        piece.verbs = vec![verb]
    })
}

fn of_paths<'a>(owned: &[Rule], rule: &'a Rule) -> Vec<Axis<'a>> {
    let known = RuleIndex::new(owned, |own| &own.non_resource_urls);
    let patterns = known.by_value.iter();
    let patterns: Vec<(&str, &Owners)> = patterns
        .filter_map(|(own, owners)| Some((own.strip_suffix('*')?, owners)))
        .collect();
    let owners = |path: &str| {
        let mut all = known.owners([path]);
        let fitting = patterns.iter().filter(|(start, _)| path.starts_with(start));
        fitting.for_each(|(_, owners)| join(&mut all, owners));
        all
    };
    let paths = Axis::new(texts(&rule.non_resource_urls), owners, |piece, path| {
        piece.non_resource_urls = vec![path];
    });
    vec![of_verbs(owned, rule), paths]
}

fn of_resources<'a>(owned: &[Rule], rule: &'a Rule) -> Vec<Axis<'a>> {
    let known = RuleIndex::new(owned, |own| &own.api_groups);
    let owners = |group: &str| known.owners([group, "*"]);
    let groups = Axis::new(texts(&rule.api_groups), owners, |piece, group| {
        piece.api_groups = vec![group];
    });
    let known = RuleIndex::new(owned, |own| &own.resources);
    let owners = |resource: &str| {
        let door = resource
            .split_once('/')
            .map(|(_, door)| format!("*/{door}"));
        known.owners([resource, "*"].into_iter().chain(door.as_deref()))
    };
    let resources = Axis::new(texts(&rule.resources), owners, |piece, resource| {
        piece.resources = vec![resource];
    });
    let known = RuleIndex::new(owned, |own| &own.resource_names);
    let owners = |name: &str| {
        let mut all = known.owners([name]);
        join(&mut all, &known.silent);
        all
    };
    let names = match rule.resource_names.as_slice() {
        // No names means all names, which a rule restricted to some does not cover.
        [] => Axis::new([""], |_| known.silent.clone(), |_, _| {}),
        names => Axis::new(texts(names), owners, |piece, name| {
            piece.resource_names = vec![name];
        }),
    };
    vec![of_verbs(owned, rule), groups, resources, names]
}

fn piece_at(axes: &[Axis<'_>], place: &[usize]) -> Rule {
    let mut piece = Rule::default();
    for (axis, index) in axes.iter().zip(place) {
        // Truncated, because one value may be reported a thousand times.
        (axis.set)(&mut piece, format!("{:.512}", axis.values[*index]));
    }
    piece
}

/// Searches the combinations of a rule's lists, one group of equivalent values at a time.
struct Search {
    steps: usize,
    /// The missing combinations, as an index into each list.
    found: Vec<Vec<usize>>,
}

impl Search {
    /// `chosen` holds the values picked from the leading axes, and `owners` the rules that cover all of them (`None` if
    /// nothing is chosen yet).
    fn visit(&mut self, axes: &[Axis<'_>], chosen: &mut Vec<Vec<usize>>, owners: Option<&Owners>) {
        self.steps += 1;
        let nobody = owners.is_some_and(|owners| owners.iter().all(|bits| *bits == 0));
        let [axis, rest @ ..] = &axes[chosen.len().min(axes.len())..] else {
            if nobody {
                self.record_missing(chosen);
            }
            return;
        };
        if nobody || self.steps >= MAX_STEPS {
            let all = std::iter::once(axis).chain(rest);
            let before = chosen.len();
            chosen.extend(all.map(|axis| (0..axis.values.len()).collect()));
            self.record_missing(chosen);
            chosen.truncate(before);
            return;
        }
        for (own, values) in &axis.alike {
            if self.found.len() >= MAX_REPORTED {
                return;
            }
            let both = match owners {
                None => own.clone(),
                Some(owners) => owners.iter().zip(own).map(|(a, b)| a & b).collect(),
            };
            chosen.push(values.clone());
            self.visit(axes, chosen, Some(&both));
            chosen.pop();
        }
    }

    /// Records all combinations of the chosen values as missing, up to the limit.
    fn record_missing(&mut self, chosen: &[Vec<usize>]) {
        let count = chosen.iter().map(Vec::len).fold(1, usize::saturating_mul);
        let room = MAX_REPORTED.saturating_sub(self.found.len());
        for mut number in 0..count.min(room) {
            // The last list varies fastest.
            let mut place: Vec<usize> = chosen
                .iter()
                .rev()
                .map(|values| {
                    let index = values[number % values.len()];
                    number /= values.len();
                    index
                })
                .collect();
            place.reverse();
            self.found.push(place);
        }
    }
}

/// Merges rules that differ only in their verbs.
fn compact(rules: Vec<Rule>) -> Vec<Rule> {
    let mut out: Vec<Rule> = Vec::new();
    for rule in rules {
        let same = out.iter_mut().find(|other| {
            other.api_groups == rule.api_groups
                && other.resources == rule.resources
                && other.resource_names == rule.resource_names
                && other.non_resource_urls == rule.non_resource_urls
        });
        match same {
            Some(other) => other.verbs.extend(rule.verbs),
            None => out.push(rule),
        }
    }
    out
}

/// The error message for a denied escalation.
pub fn refusal(user: &UserInfo, missing: &[Rule], resolution_errors: &[String]) -> String {
    let mut lines: Vec<String> = missing.iter().map(short).collect();
    lines.sort();
    let mut text = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.username,
        quoted_list(&user.groups),
        lines.join("\n")
    );
    if !resolution_errors.is_empty() {
        let all = match resolution_errors {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        text.push_str(&format!("; resolution errors: {all}"));
    }
    text
}

fn short(rule: &Rule) -> String {
    let mut parts = Vec::new();
    for (name, list) in [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("ResourceNames", &rule.resource_names),
        ("Verbs", &rule.verbs),
    ] {
        if !list.is_empty() {
            parts.push(format!("{name}:{}", quoted_list(list)));
        }
    }
    format!("{{{}}}", parts.join(", "))
}

/// A list as Go's `%q` prints it.
fn quoted_list(items: &[String]) -> String {
    let quoted: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
    format!("[{}]", quoted.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &[&str], groups: &[&str], resources: &[&str], names: &[&str]) -> Rule {
        let list = |items: &[&str]| items.iter().map(|&item| item.to_owned()).collect();
        Rule {
            verbs: list(verbs),
            api_groups: list(groups),
            resources: list(resources),
            resource_names: list(names),
            ..Rule::default()
        }
    }

    #[test]
    fn what_is_missing() {
        let owned = [
            rule(&["get", "list"], &[""], &["pods"], &[]),
            rule(&["*"], &["apps"], &["*"], &[]),
            rule(&["get"], &[""], &["secrets"], &["mine"]),
        ];
        let covered = [
            rule(&["list"], &[""], &["pods"], &[]),
            rule(&["get"], &[""], &["pods"], &["one"]),
            rule(&["delete"], &["apps"], &["deployments/scale"], &[]),
            rule(&["get"], &[""], &["secrets"], &["mine"]),
        ];
        assert_eq!(missing(&owned, &covered), []);
        let uncovered = [rule(&["get", "watch"], &[""], &["pods", "secrets"], &[])];
        let found = missing(&owned, &uncovered);
        assert_eq!(
            found.iter().map(short).collect::<Vec<_>>(),
            [
                "{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\" \"watch\"]}",
                "{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"watch\"]}",
            ]
        );
    }
    #[test]
    fn long_lists_are_not_multiplied() {
        let many = |prefix: &str| (0..300).map(|one| format!("{prefix}{one}")).collect();
        let wanted = Rule {
            verbs: many("v"),
            api_groups: many("g"),
            resources: many("r"),
            resource_names: many("n"),
            non_resource_urls: many("/p"),
        };
        let told = missing(&[], std::slice::from_ref(&wanted));
        let pieces: usize = told.iter().map(|rule| rule.verbs.len()).sum();
        assert_eq!(pieces, MAX_REPORTED);
        // Covered by several together, and by none alone.
        let half = |groups: &[String]| Rule {
            api_groups: groups.to_vec(),
            ..rule(&["*"], &[], &["*"], &[])
        };
        let mut owned = vec![
            half(&wanted.api_groups[..150]),
            half(&wanted.api_groups[150..]),
            Rule {
                verbs: vec!["*".to_owned()],
                non_resource_urls: vec!["/p*".to_owned()],
                ..Rule::default()
            },
        ];
        assert_eq!(missing(&owned, std::slice::from_ref(&wanted)), []);
        owned[1].api_groups.pop();
        let rest = missing(&owned, std::slice::from_ref(&wanted));
        assert!(rest.iter().all(|rule| rule.api_groups == ["g299"]));
        // Every value is covered by rules of its own: that is not gone through to its end.
        let each = wanted.verbs.iter().zip(&wanted.resources);
        let owned: Vec<Rule> = each
            .map(|(verb, resource)| rule(&[verb], &["*"], &[resource], &[]))
            .collect();
        assert!(!missing(&owned, &[wanted]).is_empty());
    }
}
