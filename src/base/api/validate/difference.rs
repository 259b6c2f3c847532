//! Unified diffs, with the algorithm of Python's `difflib` (upstream uses a port of it, so the same lines are chosen).

use std::collections::HashMap;

/// Lines around a change that are shown.
const CONTEXT: usize = 3;
/// From this many lines on, a line that makes up more than 1 % of the text is not used as an anchor.
const LONG: usize = 200;

/// A pair of line ranges in the two texts, and whether they are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    equal: bool,
    a: (usize, usize),
    b: (usize, usize),
}

struct Matcher<'t> {
    a: Vec<&'t str>,
    b: Vec<&'t str>,
    /// The positions of each line in the second text.
    places: HashMap<&'t str, Vec<usize>>,
}

impl<'t> Matcher<'t> {
    fn new(a: &'t str, b: &'t str) -> Self {
        let a: Vec<&str> = a.split_inclusive('\n').collect();
        let b: Vec<&str> = b.split_inclusive('\n').collect();
        let mut places: HashMap<&str, Vec<usize>> = HashMap::new();
        for (index, line) in b.iter().enumerate() {
            places.entry(line).or_default().push(index);
        }
        if b.len() >= LONG {
            places.retain(|_, list| list.len() <= b.len() / 100 + 1);
        }
        Self { a, b, places }
    }

    /// The first longest match within the bounds: start in `a`, start in `b`, length.
    fn longest(&self, a: (usize, usize), b: (usize, usize)) -> (usize, usize, usize) {
        let mut best = (a.0, b.0, 0);
        let mut lengths: HashMap<usize, usize> = HashMap::new();
        for i in a.0..a.1 {
            let mut next = HashMap::new();
            let places = self.places.get(self.a[i]).map_or(&[][..], Vec::as_slice);
            for &j in places.iter().filter(|j| (b.0..b.1).contains(j)) {
                let before = j.checked_sub(1).and_then(|j| lengths.get(&j));
                let length = before.copied().unwrap_or(0) + 1;
                next.insert(j, length);
                if length > best.2 {
                    best = (i + 1 - length, j + 1 - length, length);
                }
            }
            lengths = next;
        }
        while best.0 > a.0 && best.1 > b.0 && self.a[best.0 - 1] == self.b[best.1 - 1] {
            best = (best.0 - 1, best.1 - 1, best.2 + 1);
        }
        while best.0 + best.2 < a.1
            && best.1 + best.2 < b.1
            && self.a[best.0 + best.2] == self.b[best.1 + best.2]
        {
            best.2 += 1;
        }
        best
    }

    /// All matching blocks in order, with adjacent ones merged.
    fn blocks(&self) -> Vec<(usize, usize, usize)> {
        let mut open = vec![((0, self.a.len()), (0, self.b.len()))];
        let mut blocks = Vec::new();
        while let Some((a, b)) = open.pop() {
            let (i, j, length) = self.longest(a, b);
            if length == 0 {
                continue;
            }
            blocks.push((i, j, length));
            open.push(((a.0, i), (b.0, j)));
            open.push(((i + length, a.1), (j + length, b.1)));
        }
        blocks.sort_unstable();
        let mut joined: Vec<(usize, usize, usize)> = Vec::new();
        for (i, j, length) in blocks {
            match joined.last_mut() {
                Some(last) if last.0 + last.2 == i && last.1 + last.2 == j => last.2 += length,
                _ => joined.push((i, j, length)),
            }
        }
        joined
    }

    fn runs(&self) -> Vec<Run> {
        let (mut i, mut j) = (0, 0);
        let mut runs = Vec::new();
        let end = (self.a.len(), self.b.len(), 0);
        for (a, b, length) in self.blocks().into_iter().chain([end]) {
            if i < a || j < b {
                runs.push(Run {
                    equal: false,
                    a: (i, a),
                    b: (j, b),
                });
            }
            (i, j) = (a + length, b + length);
            if length > 0 {
                runs.push(Run {
                    equal: true,
                    a: (a, i),
                    b: (b, j),
                });
            }
        }
        runs
    }
}

/// Groups changes with few equal lines between them into hunks.
fn hunks(mut runs: Vec<Run>) -> Vec<Vec<Run>> {
    if let Some(first) = runs.first_mut().filter(|run| run.equal) {
        first.a.0 = first.a.0.max(first.a.1.saturating_sub(CONTEXT));
        first.b.0 = first.b.0.max(first.b.1.saturating_sub(CONTEXT));
    }
    if let Some(last) = runs.last_mut().filter(|run| run.equal) {
        last.a.1 = last.a.1.min(last.a.0 + CONTEXT);
        last.b.1 = last.b.1.min(last.b.0 + CONTEXT);
    }
    let mut hunks = Vec::new();
    let mut hunk: Vec<Run> = Vec::new();
    for mut run in runs {
        if run.equal && run.a.1 - run.a.0 > 2 * CONTEXT {
            hunk.push(Run {
                a: (run.a.0, run.a.0 + CONTEXT),
                b: (run.b.0, run.b.0 + CONTEXT),
                ..run
            });
            hunks.push(std::mem::take(&mut hunk));
            run.a.0 = run.a.1 - CONTEXT;
            run.b.0 = run.b.1 - CONTEXT;
        }
        hunk.push(run);
    }
    if hunk.iter().any(|run| !run.equal) {
        hunks.push(hunk);
    }
    hunks.retain(|hunk| hunk.iter().any(|run| !run.equal));
    hunks
}

fn range((from, to): (usize, usize)) -> String {
    match to - from {
        1 => format!("{}", from + 1),
        0 => format!("{from},0"),
        length => format!("{},{length}", from + 1),
    }
}

/// Empty if the texts are equal.
pub(crate) fn unified(a: &str, b: &str) -> String {
    let matcher = Matcher::new(a, b);
    let mut text = String::new();
    for hunk in hunks(matcher.runs()) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else {
            continue;
        };
        text.push_str(&format!(
            "@@ -{} +{} @@\n",
            range((first.a.0, last.a.1)),
            range((first.b.0, last.b.1))
        ));
        for run in &hunk {
            let mut lines = |mark: char, lines: &[&str]| {
                for line in lines {
                    text.push(mark);
                    text.push_str(line);
                }
            };
            if run.equal {
                lines(' ', &matcher.a[run.a.0..run.a.1]);
            } else {
                lines('-', &matcher.a[run.a.0..run.a.1]);
                lines('+', &matcher.b[run.b.0..run.b.1]);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(lines: impl IntoIterator<Item = usize>) -> String {
        lines.into_iter().map(|line| format!("{line}\n")).collect()
    }

    #[test]
    fn changes_far_apart_are_shown_apart() {
        let old = text(1..=30);
        let new = text((1..=30).filter(|line| *line != 5).chain([31]));
        assert_eq!(
            unified(&old, &new),
            "@@ -2,7 +2,6 @@\n 2\n 3\n 4\n-5\n 6\n 7\n 8\n@@ -28,3 +27,4 @@\n 28\n 29\n 30\n+31\n"
        );
        assert_eq!(unified(&old, &old), "");
    }

    #[test]
    fn texts_without_a_common_line() {
        assert_eq!(unified("a\n", "b\nc\n"), "@@ -1 +1,2 @@\n-a\n+b\n+c\n");
    }
}
