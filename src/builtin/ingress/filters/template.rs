//! The nginx variables that annotations use in URLs.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;

pub(super) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

type Variable = fn(&Call<'_>) -> String;

const VARIABLES: &[(&[&str], Variable)] = &[
    (&["scheme", "pass_access_scheme"], |call| {
        call.scheme().to_owned()
    }),
    (&["host", "server_name"], |call| call.host.clone()),
    (&["http_host", "best_http_host"], |call| {
        call.request.authority.clone()
    }),
    (&["request_method"], |call| call.request.method.to_string()),
    (&["request_uri"], |call| call.request.target.clone()),
    (&["escaped_request_uri"], |call| {
        utf8_percent_encode(&call.request.target, ESCAPED).to_string()
    }),
    (&["uri"], |call| call.request.path().to_owned()),
    (&["args", "query_string"], |call| {
        call.request.query().get(1..).unwrap_or_default().to_owned()
    }),
    (&["is_args"], |call| {
        call.request.query().get(..1).unwrap_or_default().to_owned()
    }),
    (&["remote_addr"], |call| call.client.to_string()),
];

pub(super) struct Template(Vec<(Option<Variable>, String)>);

impl Template {
    pub(super) const EXPECTED: &str = "a URL whose variables are among $scheme, $host, $http_host, $request_method, $request_uri, $escaped_request_uri, $uri, $args, $is_args and $remote_addr";

    pub(super) fn literal(text: &str) -> Self {
        Self(vec![(None, text.to_owned())])
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = crate::path::encode(text.as_bytes());
        let mut parts = text.split('$');
        let mut template = Self::literal(parts.next()?);
        for part in parts {
            let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let (name, rest) = match part.strip_prefix('{') {
                Some(braced) => braced.split_once('}')?,
                None => part.split_at(end.unwrap_or(part.len())),
            };
            let (_, variable) = VARIABLES.iter().find(|(names, _)| names.contains(&name))?;
            template.0.push((Some(*variable), rest.to_owned()));
        }
        Some(template)
    }

    pub(super) fn read(field: Field<'_>) -> Result<Option<Self>, Problem> {
        match field.text()? {
            Some(_) => field.parse(Self::EXPECTED, Self::parse),
            None => Ok(None),
        }
    }

    pub(super) fn expand(&self, call: &Call<'_>) -> String {
        let part = |(variable, text): &(Option<Variable>, String)| {
            variable.map(|get| get(call)).unwrap_or_default() + text
        };
        self.0.iter().map(part).collect()
    }
}
