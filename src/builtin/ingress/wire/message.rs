//! The heads of requests and responses, whatever protocol carried them.

use http::{Method, StatusCode};

pub(crate) fn is_hop_by_hop(name: &[u8]) -> bool {
    [
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "transfer-encoding",
        "upgrade",
    ]
    .iter()
    .any(|one| name.eq_ignore_ascii_case(one.as_bytes()))
}

/// Header fields in the order and spelling in which they came. Lookups ignore case.
#[derive(Debug, Clone, Default)]
pub(crate) struct Headers {
    /// Lines as HTTP/1 writes them. Those of removed fields stay.
    text: Vec<u8>,
    /// Where each line starts, has its colon, and ends.
    lines: Vec<[u32; 3]>,
}

impl Headers {
    /// With spare capacity for what the proxy adds.
    pub(crate) fn with_capacity(bytes: usize, fields: usize) -> Self {
        Self {
            text: Vec::with_capacity(bytes + 320),
            lines: Vec::with_capacity(fields + 10),
        }
    }

    fn field(&self, &[start, colon, end]: &[u32; 3]) -> (&[u8], &[u8]) {
        let (start, colon, end) = (start as usize, colon as usize, end as usize);
        (&self.text[start..colon], &self.text[colon + 2..end - 2])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.lines.iter().map(|line| self.field(line))
    }

    pub(crate) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let named = move |line: &&[u32; 3]| {
            (line[1] - line[0]) as usize == name.len()
                && self.field(line).0.eq_ignore_ascii_case(name.as_bytes())
        };
        self.lines
            .iter()
            .filter(named)
            .map(|line| self.field(line).1)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        self.all(name).next()
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get(name)?).ok()
    }

    /// The elements of a comma-separated list, over all fields of this name.
    pub(crate) fn elements<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let elements = self
            .all(name)
            .flat_map(|value| value.split(|byte| *byte == b','));
        elements.map(<[u8]>::trim_ascii)
    }

    pub(crate) fn has_element(&self, name: &str, element: &str) -> bool {
        self.elements(name)
            .any(|one| one.eq_ignore_ascii_case(element.as_bytes()))
    }

    /// Both parts come from a parser or have been validated: nothing here looks for line breaks.
    pub(crate) fn append(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let start = self.text.len() as u32;
        self.text.extend_from_slice(name.as_ref());
        let colon = self.text.len() as u32;
        self.text.extend_from_slice(b": ");
        self.text.extend_from_slice(value.as_ref());
        self.text.extend_from_slice(b"\r\n");
        self.lines.push([start, colon, self.text.len() as u32]);
    }

    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.remove(name);
        self.append(name, value);
    }

    /// Also removes the spellings with `_`, which CGI and WSGI read as the same name.
    pub(crate) fn remove(&mut self, name: &str) {
        let fold = |byte: &u8| match byte {
            b'_' => b'-',
            other => other.to_ascii_lowercase(),
        };
        let name = name.as_bytes();
        self.remove_if(|one| {
            one.len() == name.len() && one.iter().map(fold).eq(name.iter().map(fold))
        });
    }

    pub(crate) fn remove_if(&mut self, mut unwanted: impl FnMut(&[u8]) -> bool) {
        let text = &self.text;
        self.lines
            .retain(|line| !unwanted(&text[line[0] as usize..line[1] as usize]));
    }

    /// Removes the hop-by-hop fields, those that `Connection` names, and those that `also` picks.
    pub(crate) fn strip(&mut self, also: impl Fn(&[u8]) -> bool) {
        let options = self.elements("connection");
        let named: std::collections::BTreeSet<Vec<u8>> = options
            .filter(|option| !is_hop_by_hop(option) && !option.eq_ignore_ascii_case(b"close"))
            .map(<[u8]>::to_ascii_lowercase)
            .collect();
        self.remove_if(|name| {
            is_hop_by_hop(name)
                || also(name)
                || (!named.is_empty() && named.contains(&name.to_ascii_lowercase()))
        });
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        for [start, _, end] in &self.lines {
            out.extend_from_slice(&self.text[*start as usize..*end as usize]);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.text.capacity() + size_of_val(self.lines.as_slice())
    }
}

/// Takes the place of `Content-Length` and `Transfer-Encoding`, which are never among the [`Headers`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Framing {
    pub(crate) has_body: bool,
    /// The response to HEAD has a length and no body.
    pub(crate) length: Option<u64>,
}

impl Framing {
    pub(crate) const STREAMED: Self = Self {
        has_body: true,
        length: None,
    };

    pub(crate) fn of_length(length: u64) -> Self {
        Self {
            has_body: length > 0,
            length: Some(length),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) target: String,
    /// Takes the place of `Host`.
    pub(crate) authority: String,
    pub(crate) headers: Headers,
    pub(crate) framing: Framing,
}

impl Request {
    pub(crate) fn path(&self) -> &str {
        let end = self.target.bytes().position(|byte| byte == b'?');
        &self.target[..end.unwrap_or(self.target.len())]
    }

    /// With its `?`, or empty.
    pub(crate) fn query(&self) -> &str {
        &self.target[self.path().len()..]
    }
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: Headers,
    pub(crate) framing: Framing,
}

impl Response {
    pub(crate) fn new(status: StatusCode) -> Self {
        Self {
            status,
            headers: Headers::default(),
            framing: Framing::default(),
        }
    }

    pub(crate) fn is_interim(&self) -> bool {
        self.status.is_informational() && self.status != StatusCode::SWITCHING_PROTOCOLS
    }

    /// RFC 9110, section 6.4.1.
    pub(crate) fn may_have_body(&self, method: &Method) -> bool {
        method != Method::HEAD && !matches!(self.status.as_u16(), ..200 | 204 | 304)
    }
}
