//! Reads the manifests and tags of one repository on one host, by the OCI distribution protocol.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{self, AsHeaderName};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use sampan_cri::import::oci::{self, Descriptor};
use sampan_cri::import::reference::repository;
use sampan_cri::runtime::v1::AuthConfig;
use sampan_net::{ClientConfig, ClientTls, HttpClient, Trust};
use serde::Deserialize;
use tokio::time::timeout;
use url::{Origin, Url};

use super::login::{self, Authentication};
use super::proxy::Proxies;
use super::rate_limits::short_wait;
use super::{FailureKind, HOST_TIMEOUT, RateLimits};
use crate::runtime::registries::access::RegistryHost;

const MAX_BODY_BYTES: usize = 4 << 20;
/// Redirects and challenges, for one manifest.
const MAX_ATTEMPTS: usize = 8;
/// An index may list further indexes.
const MAX_DEPTH: usize = 4;
const TAGS_PER_PAGE: usize = 1000;
const MAX_TAG_PAGES: usize = 200;
const MAX_KEPT_TAGS: usize = 20_000;
const MANIFEST_TYPES: [&str; 4] = [
    oci::OCI_INDEX,
    oci::DOCKER_INDEX,
    oci::OCI_MANIFEST,
    oci::DOCKER_MANIFEST,
];
const USER_AGENT: &str = concat!("sampan/", env!("CARGO_PKG_VERSION"));

/// Each message continues a sentence that begins with the host.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistryError {
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    #[error("did not respond in time")]
    Timeout,
    #[error("limits the rate of requests (429); try again in {} min", .0.as_secs().div_ceil(60).max(1))]
    RateLimited(Duration),
    #[error("denies access: it needs a valid login, or has no such repository")]
    Denied,
    #[error("does not have this tag")]
    NotFound,
    #[error("gives no list of tags that has this one")]
    NoTagList,
    #[error("has more tags than can be read")]
    TooManyTags,
    #[error("has no image for {0} under this tag")]
    NoPlatform(String),
    #[error("responded with {0}")]
    Status(StatusCode),
    #[error("sent an invalid {0}")]
    Invalid(&'static str),
}

impl RegistryError {
    pub(super) fn kind(&self) -> FailureKind {
        match self {
            Self::Unreachable(_) | Self::Timeout => FailureKind::Unreachable,
            Self::RateLimited(_) => FailureKind::RateLimited,
            _ => FailureKind::Other,
        }
    }

    fn unreachable(error: impl ToString) -> Self {
        Self::Unreachable(error.to_string())
    }
}

/// What a tag or a digest leads to.
pub(super) struct ResolvedImage {
    /// Of the index, if there is one.
    pub(super) digest: String,
    /// The digest of the platform's configuration, which is the runtime's image ID.
    pub(super) id: String,
}

/// An index or a manifest.
#[derive(Deserialize)]
struct ManifestBody {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
}

#[derive(Deserialize)]
struct TagsBody {
    tags: Option<Vec<String>>,
}

/// Registries use either name, or both.
#[derive(Deserialize)]
struct TokenBody {
    token: Option<String>,
    access_token: Option<String>,
}

/// A session with one login.
pub(super) struct Repository<'a> {
    host: &'a RegistryHost<'a>,
    registry: &'a str,
    name: &'a str,
    login: Option<&'a AuthConfig>,
    proxies: &'a Proxies,
    rate_limits: &'a RateLimits,
    clients: HashMap<Origin, HttpClient>,
    /// By origin, so that a redirect passes none on.
    authorizations: HashMap<Origin, String>,
}

impl<'a> Repository<'a> {
    /// `image` is a canonical name.
    pub(super) fn new(
        host: &'a RegistryHost<'a>,
        image: &'a str,
        login: Option<&'a AuthConfig>,
        proxies: &'a Proxies,
        rate_limits: &'a RateLimits,
    ) -> Self {
        let (registry, name) = repository(image).split_once('/').unwrap_or_default();
        Self {
            host,
            registry,
            name,
            login,
            proxies,
            rate_limits,
            clients: HashMap::new(),
            authorizations: HashMap::new(),
        }
    }

    /// `None` if the host does not say it in response to a HEAD.
    pub(super) async fn digest_of(&mut self, tag: &str) -> Result<Option<String>, RegistryError> {
        match self.manifest(Method::HEAD, tag).await {
            Ok(response) => Ok(header_of(&response, "docker-content-digest").map(str::to_owned)),
            Err(RegistryError::Status(StatusCode::METHOD_NOT_ALLOWED)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Follows a tag or a digest to the image that containerd would choose on this architecture.
    pub(super) async fn resolve(
        &mut self,
        reference: &str,
        architecture: &str,
    ) -> Result<ResolvedImage, RegistryError> {
        let invalid = || RegistryError::Invalid("manifest");
        let mut body = self.manifest(Method::GET, reference).await?.into_body();
        let digest = oci::digest(&body);
        for _ in 0..MAX_DEPTH {
            let parsed: ManifestBody = serde_json::from_slice(&body).map_err(|_| invalid())?;
            let Some(entries) = parsed.manifests else {
                let id = parsed.config.map(|config| config.digest);
                let id = id.filter(|id| oci::is_digest(id)).ok_or_else(invalid)?;
                return Ok(ResolvedImage { digest, id });
            };

            let candidates = oci::candidates(&entries, architecture);
            let Some(best) = candidates.first() else {
                return Err(RegistryError::NoPlatform(architecture.to_owned()));
            };
            if !oci::is_digest(&best.digest) {
                return Err(invalid());
            }
            body = self.manifest(Method::GET, &best.digest).await?.into_body();
            if oci::digest(&body) != best.digest {
                return Err(invalid());
            }
        }
        Err(invalid())
    }

    /// The tags for which `is_wanted` holds, from all pages of the list.
    pub(super) async fn tags(
        &mut self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, RegistryError> {
        let mut url = self.url(&format!("tags/list?n={TAGS_PER_PAGE}"))?;
        let mut tags = Vec::new();
        for _ in 0..MAX_TAG_PAGES {
            let page = timeout(HOST_TIMEOUT, self.request(Method::GET, url.clone())).await;
            let page = match page.unwrap_or(Err(RegistryError::Timeout)) {
                Err(RegistryError::NotFound) => return Err(RegistryError::NoTagList),
                page => page?,
            };
            let body = serde_json::from_slice::<TagsBody>(page.body());
            let body = body.map_err(|_| RegistryError::Invalid("list of tags"))?;
            tags.extend(body.tags.into_iter().flatten().filter(|tag| is_wanted(tag)));
            if tags.len() > MAX_KEPT_TAGS {
                break;
            }
            let Some(next) = next_page(&page) else {
                return Ok(tags);
            };
            // Only the query is taken, so that the login stays with this host and repository.
            let next = url.join(next);
            url.set_query(next.map_err(|_| RegistryError::Invalid("link"))?.query());
        }
        Err(RegistryError::TooManyTags)
    }

    fn url(&self, path: &str) -> Result<Url, RegistryError> {
        let url = format!("{}/{}/{path}", self.host.base_url, self.name);
        Url::parse(&url).map_err(RegistryError::unreachable)
    }

    async fn manifest(
        &mut self,
        method: Method,
        reference: &str,
    ) -> Result<Response<Bytes>, RegistryError> {
        let url = self.url(&format!("manifests/{reference}"))?;
        self.request(method, url).await
    }

    /// Follows redirects, and answers one challenge of each origin.
    async fn request(
        &mut self,
        method: Method,
        mut url: Url,
    ) -> Result<Response<Bytes>, RegistryError> {
        if self.host.is_mirror && !url.query_pairs().any(|(name, _)| name == "ns") {
            url.query_pairs_mut().append_pair("ns", self.registry);
        }
        let own_origin = url.origin();

        for _ in 0..MAX_ATTEMPTS {
            let origin = url.origin();
            let authorization = self.authorizations.get(&origin).cloned();
            let is_anonymous = authorization.is_none();
            let response = self.send(method.clone(), &url, authorization, None).await?;

            if response.status().is_redirection() {
                let next = header_of(&response, header::LOCATION).and_then(|to| url.join(to).ok());
                let next = next.filter(|next| ["https", url.scheme()].contains(&next.scheme()));
                url = next.ok_or(RegistryError::Invalid("redirect"))?;
            } else if response.status() == StatusCode::UNAUTHORIZED && is_anonymous {
                let login = self.login.filter(|_| origin == own_origin);
                let challenges = response.headers().get_all(header::WWW_AUTHENTICATE);
                let answer = challenges.iter().find_map(|challenge| {
                    login::answer(challenge.to_str().ok()?, &url, self.name, login)
                });
                let answer = answer.ok_or(RegistryError::Denied)?;
                let authorization = self.authenticate(answer).await?;
                self.authorizations.insert(origin, authorization);
            } else {
                return successful(response);
            }
        }
        Err(RegistryError::Invalid("redirect"))
    }

    /// Returns the value of `Authorization`.
    async fn authenticate(&mut self, answer: Authentication) -> Result<String, RegistryError> {
        let response = match answer {
            Authentication::Header(value) => return Ok(value),
            Authentication::Token {
                url,
                authorization,
                form,
            } => {
                let method = if form.is_some() {
                    Method::POST
                } else {
                    Method::GET
                };
                successful(self.send(method, &url, authorization, form).await?)?
            }
        };
        let body = serde_json::from_slice::<TokenBody>(response.body()).ok();
        let token = body.and_then(|body| body.token.or(body.access_token));
        let token = token.ok_or(RegistryError::Invalid("token"))?;
        Ok(format!("Bearer {token}"))
    }

    /// Sends a request, unless the host's rate limit forbids it, and repeats it after a short 429.
    async fn send(
        &mut self,
        method: Method,
        url: &Url,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<Response<Bytes>, RegistryError> {
        let mut repeats = 0;
        loop {
            let sent = self.send_once(method.clone(), url, authorization.clone(), form.clone());
            let response = sent.await?;
            if response.status() != StatusCode::TOO_MANY_REQUESTS {
                return Ok(response);
            }
            let retry_after = header_of(&response, header::RETRY_AFTER).unwrap_or_default();
            let now = SystemTime::now();
            let Some(wait) = short_wait(retry_after, repeats, now) else {
                let delay = self.rate_limits.record(&self.host.host, retry_after, now);
                return Err(RegistryError::RateLimited(delay));
            };
            tokio::time::sleep(wait).await;
            repeats += 1;
        }
    }

    async fn send_once(
        &mut self,
        method: Method,
        url: &Url,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<Response<Bytes>, RegistryError> {
        if let Some(delay) = self.rate_limits.remaining(&self.host.host) {
            return Err(RegistryError::RateLimited(delay));
        }
        let accepted = format!("{}, */*", MANIFEST_TYPES.join(", "));
        let mut request = Request::builder()
            .method(method)
            .uri(url.as_str())
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::ACCEPT, accepted);
        if let Some(authorization) = authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        if form.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let request = request.body(form.map_or_else(sampan_net::empty, sampan_net::full));
        let request = request.map_err(|_| RegistryError::Invalid("token or URL"))?;

        let client = self.client(url)?;
        let response = client.send_with_retry(request).await;
        let (head, body) = response.map_err(RegistryError::unreachable)?.into_parts();
        let response = Response::from_parts(head, Bytes::new());
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            return Ok(response);
        }

        let body = Limited::new(body, MAX_BODY_BYTES)
            .boxed_unsync()
            .collect()
            .await;
        let body = body.map_err(|_| RegistryError::Invalid("or incomplete response"))?;
        Ok(response.map(|_| body.to_bytes()))
    }

    fn client(&mut self, url: &Url) -> Result<HttpClient, RegistryError> {
        if let Some(client) = self.clients.get(&url.origin()) {
            return Ok(client.clone());
        }
        let tls = if url.scheme() == "https" {
            self.host.client_tls().map_err(RegistryError::unreachable)?
        } else {
            // A machine that needs no TLS may have no CA bundle.
            ClientTls {
                trust: Trust::Anything,
                identity: None,
            }
        };
        let config = ClientConfig {
            tls,
            dialer: self
                .proxies
                .dialer(url)
                .map_err(RegistryError::unreachable)?,
            http2: false,
        };
        let client = HttpClient::new(&config).map_err(RegistryError::unreachable)?;
        self.clients.insert(url.origin(), client.clone());
        Ok(client)
    }
}

fn header_of(response: &Response<Bytes>, name: impl AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// The target of the `Link` header whose relation is `next`.
fn next_page(response: &Response<Bytes>) -> Option<&str> {
    let headers = response.headers().get_all(header::LINK).iter();
    let mut links = headers.flat_map(|header| header.to_str().unwrap_or_default().split('<'));
    links.find_map(|link| {
        let (target, parameters) = link.split_once('>')?;
        parameters.contains("next").then_some(target)
    })
}

fn successful(response: Response<Bytes>) -> Result<Response<Bytes>, RegistryError> {
    match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RegistryError::Denied),
        StatusCode::NOT_FOUND => Err(RegistryError::NotFound),
        status if status.is_success() => Ok(response),
        status => Err(RegistryError::Status(status)),
    }
}
