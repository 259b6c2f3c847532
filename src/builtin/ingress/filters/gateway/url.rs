//! `RequestRedirect` and `URLRewrite`, which change a URL in the same terms.

use http::StatusCode;

use crate::fields::Field;
use crate::filters::{ChainResult, Filter, Reply, Step, headers, one};
use crate::path::{encode, normalize};
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::wire::Request;

struct NewPath {
    text: String,
    /// How many of the request's path elements it replaces; `None` is all.
    elements: Option<usize>,
}

impl NewPath {
    fn read(spec: Field<'_>, prefix: Option<&str>) -> Result<Self, Problem> {
        let kind = spec.get("type");
        let (name, elements) = match (kind.text()?.as_deref(), prefix) {
            (None, _) => ("none", Some(0)),
            (Some("ReplaceFullPath"), _) => ("replaceFullPath", None),
            (Some("ReplacePrefixMatch"), Some(prefix)) => {
                ("replacePrefixMatch", Some(prefix.matches('/').count()))
            }
            _ => {
                let expected =
                    "ReplaceFullPath, or ReplacePrefixMatch in a rule that matches a PathPrefix";
                return Err(kind.invalid(expected));
            }
        };
        let text = encode(spec.get(name).text()?.unwrap_or_default().as_bytes());
        Ok(Self { text, elements })
    }

    /// Path and query. What is not replaced keeps the client's spelling.
    fn target(&self, request: &Request) -> String {
        let path = match self.elements {
            None => self.text.clone(),
            Some(count) => {
                let rest = (0..count).fold(request.path(), |rest, _| {
                    let rest = rest.trim_start_matches('/');
                    &rest[rest.find('/').unwrap_or(rest.len())..]
                });
                format!("{}{rest}", self.text.trim_end_matches('/'))
            }
        };
        format!(
            "/{}{}",
            path.strip_prefix('/').unwrap_or(&path),
            request.query()
        )
    }
}

struct Rewrite {
    host: Option<String>,
    path: NewPath,
}

impl Filter for Rewrite {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        call.request.target = self.path.target(&call.request);
        if let Some(host) = &self.host {
            call.request.authority.clone_from(host);
        }
        match normalize(call.request.path()) {
            Some(_) => Step::Next,
            None => StatusCode::BAD_REQUEST.into(),
        }
    }
}

fn read(spec: Field<'_>, prefix: Option<&str>) -> Result<Rewrite, Problem> {
    Ok(Rewrite {
        host: headers::host(spec.get("hostname"))?,
        path: NewPath::read(spec.get("path"), prefix)?,
    })
}

pub(super) fn rewrite(spec: Field<'_>, prefix: Option<&str>) -> ChainResult {
    one(read(spec, prefix)?)
}

struct Redirect {
    to: Rewrite,
    is_https: Option<bool>,
    port: Option<u16>,
    status: StatusCode,
}

impl Filter for Redirect {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let (scheme, usual) = match self.is_https.unwrap_or(call.is_https) {
            true => ("https", 443),
            false => ("http", 80),
        };
        // Behind a proxy that ends TLS, the listener's port is not the client's.
        let keeps_port = self.is_https.is_none() && call.is_https == call.peer.listener.is_tls;
        let port = self.port.or(keeps_port.then_some(call.port));
        let port = port
            .filter(|port| *port != usual)
            .map(|port| format!(":{port}"));
        let location = format!(
            "{scheme}://{}{}{}",
            self.to.host.as_ref().unwrap_or(&call.host),
            port.unwrap_or_default(),
            self.to.path.target(&call.request)
        );
        Step::Reply(Reply::new(self.status).with("Location", location))
    }
}

pub(super) fn redirect(spec: Field<'_>, prefix: Option<&str>) -> ChainResult {
    let is_https = |name: &str| (name == "http" || name == "https").then(|| name == "https");
    let status = |text: &str| text.parse().ok().filter(StatusCode::is_redirection);
    let status = spec
        .get("statusCode")
        .parse("a status from 300 to 399", status)?;
    one(Redirect {
        to: read(spec, prefix)?,
        is_https: spec.get("scheme").parse("http or https", is_https)?,
        port: spec.get("port").number()?,
        status: status.unwrap_or(StatusCode::FOUND),
    })
}
