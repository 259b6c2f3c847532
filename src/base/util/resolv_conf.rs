//! Reads `resolv.conf`. Unknown lines, and words that are not UTF-8, are skipped.

use std::io;
use std::path::Path;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Reads at most [`crate::file::LIMIT`] bytes.
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(Self::parse(&crate::file::read_bytes(path)?))
    }

    /// Servers accumulate, the last `search` line wins, and options merge by name.
    pub fn parse(content: &[u8]) -> Self {
        let mut result = Self::default();
        let text = sampan_encoding::utf8_lossy(content);
        let is_valid = |word: &&str| !word.contains(char::REPLACEMENT_CHARACTER);
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let server = words.next().filter(is_valid);
                    result.servers.extend(server.map(str::to_owned));
                }
                Some("search") => {
                    result.searches = words
                        .filter(|word| is_valid(word) && *word != ".")
                        .map(|word| word.strip_suffix('.').unwrap_or(word).to_owned())
                        .collect();
                }
                Some("options") => {
                    for word in words.filter(is_valid) {
                        result.set_option(word.to_owned());
                    }
                }
                _ => {}
            }
        }
        result
    }

    /// Adds `name` or `name:value`, replacing an option of the same name.
    pub fn set_option(&mut self, option: String) {
        let same_name = |other: &&mut String| other.split(':').next() == option.split(':').next();
        match self.options.iter_mut().find(same_name) {
            Some(existing) => *existing = option,
            None => self.options.push(option),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_combine() {
        let found = ResolvConf::parse(
            b"nameserver 192.0.2.1\n#nameserver 192.0.2.9\nsearch old\nsearch a.example. . b\n\
              options ndots:2 edns0\n nameserver\t192.0.2.2 # second\noptions ndots:3",
        );
        assert_eq!(found.servers, ["192.0.2.1", "192.0.2.2"]);
        assert_eq!(found.searches, ["a.example", "b"]);
        assert_eq!(found.options, ["ndots:3", "edns0"]);
    }

    #[test]
    fn bom_crlf_and_bad_bytes_do_not_hide_the_rest() {
        let found = ResolvConf::parse(
            b"\xef\xbb\xbfnameserver 192.0.2.1\r\n# caf\xe9\r\nnameserver\r\nnameserver \xff\r\nsearch b\xfcro lan\r\n",
        );
        assert_eq!(found.servers, ["192.0.2.1"]);
        assert_eq!(found.searches, ["lan"]);
    }
}
