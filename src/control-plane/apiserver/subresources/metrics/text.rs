//! Parses a kubelet's `/metrics/resource`. Pure.

use std::collections::BTreeMap;

use jiff::Timestamp;

/// The resource counters of a node or a container.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Counters {
    /// CPU time in seconds, and when it was read.
    pub cpu: Option<(f64, Timestamp)>,
    pub memory_bytes: Option<u64>,
    /// The start time of a container.
    pub started: Option<Timestamp>,
}

/// Namespace, pod, container.
pub type ContainerPath = (String, String, String);

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ResourceSample {
    pub node: Counters,
    pub containers: BTreeMap<ContainerPath, Counters>,
}

/// Skips irrelevant and malformed lines.
pub fn parse(text: &str) -> ResourceSample {
    let mut figures = ResourceSample::default();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        note(&mut figures, line);
    }
    figures
}

fn note(figures: &mut ResourceSample, line: &str) -> Option<()> {
    let (metric, labels, rest) = match line.split_once('{') {
        Some((metric, rest)) => {
            let (labels, rest) = labels(rest)?;
            (metric, labels, rest)
        }
        None => {
            let (metric, rest) = line.split_once(' ')?;
            (metric, BTreeMap::new(), rest)
        }
    };
    let mut words = rest.split_whitespace();
    let value: f64 = words.next()?.parse().ok()?;
    let at = words.next().and_then(|text| text.parse().ok());
    let at = at.and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let counters = match metric.strip_prefix("node_") {
        Some(_) => &mut figures.node,
        None => {
            let label = |name: &str| labels.get(name).cloned();
            let place = (label("namespace")?, label("pod")?, label("container")?);
            figures.containers.entry(place).or_default()
        }
    };
    match metric.split_once('_')?.1 {
        "cpu_usage_seconds_total" => counters.cpu = Some((value, at?)),
        "memory_working_set_bytes" => counters.memory_bytes = Some(value as u64),
        "start_time_seconds" => {
            counters.started = Timestamp::from_millisecond((value * 1000.0) as i64).ok();
        }
        _ => {}
    }
    Some(())
}

/// `name="value",…}` and what follows.
fn labels(text: &str) -> Option<(BTreeMap<String, String>, &str)> {
    let mut labels = BTreeMap::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([',', ' ']);
        if let Some(after) = rest.strip_prefix('}') {
            return Some((labels, after));
        }
        let (name, after) = rest.split_once("=\"")?;
        let (value, after) = quoted(after)?;
        labels.insert(name.to_owned(), value);
        rest = after;
    }
}

/// Up to the closing quotation mark.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => match characters.next()?.1 {
                'n' => value.push('\n'),
                other => value.push(other),
            },
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_a_kubelet() {
        let text = "# HELP x y\n\
            container_cpu_usage_seconds_total{container=\"a\",namespace=\"n\",pod=\"p\"} 1.5 2000\n\
            container_memory_working_set_bytes{container=\"a\",namespace=\"n\",pod=\"p\"} 4.096e+03 2000\n\
            container_start_time_seconds{container=\"a\",namespace=\"n\",pod=\"p\"} 1.5\n\
            pod_cpu_usage_seconds_total{namespace=\"n\",pod=\"p\"} 3 2000\n\
            node_cpu_usage_seconds_total 7 3000\nnode_memory_working_set_bytes 10 3000\n\
            odd{a=\"b\\\"}\",c=\nscrape_error 0\n";
        let figures = parse(text);
        let at = |millis| Timestamp::from_millisecond(millis).ok();
        assert_eq!(figures.node.cpu, at(3000).map(|at| (7.0, at)));
        assert_eq!(figures.node.memory_bytes, Some(10));
        let [(place, counters)] = &figures.containers.into_iter().collect::<Vec<_>>()[..] else {
            panic!("one container");
        };
        assert_eq!(place, &("n".to_owned(), "p".to_owned(), "a".to_owned()));
        assert_eq!(counters.cpu, at(2000).map(|at| (1.5, at)));
        assert_eq!(counters.memory_bytes, Some(4096));
        assert_eq!(counters.started, at(1500));
    }

    #[test]
    fn labels_may_hold_anything() {
        assert_eq!(quoted("a\\\"b\\n}\" 1"), Some(("a\"b\n}".to_owned(), " 1")));
        assert_eq!(quoted("open"), None);
    }
}
