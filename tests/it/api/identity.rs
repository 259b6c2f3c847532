//! Who is let in: users of an identity provider, by a file that changes and by arguments, and newcomers by bootstrap tokens.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use sampan_pki::{PrivateKey, TokenSigner};
use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::webhook::Webhook;
use crate::support::{Scratch, eventually, output, run};

/// An identity provider of the test's own.
struct Provider {
    server: Webhook,
    url: String,
    /// What it publishes.
    keys: Arc<Mutex<Value>>,
    signer: TokenSigner,
}

fn signer() -> TokenSigner {
    TokenSigner::new(PrivateKey::generate().unwrap())
}

impl Provider {
    fn start() -> Self {
        let signer = signer();
        let keys = Arc::new(Mutex::new(signer.verifier().jwks()));
        let url = Arc::new(OnceLock::<String>::new());
        let (published, own) = (Arc::clone(&keys), Arc::clone(&url));
        let server = Webhook::start(&[], move |path, _| match path {
            "/.well-known/openid-configuration" => {
                let url = own.get()?;
                Some(json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
            }
            "/keys" => Some(published.lock().unwrap().clone()),
            _ => None,
        });
        let own = format!("https://127.0.0.1:{}", server.port);
        url.set(own.clone()).unwrap();
        Self {
            server,
            url: own,
            keys,
            signer,
        }
    }

    /// Claims of a good token, with changes.
    fn claims(&self, changes: &Value) -> Value {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut claims = json!({"iss": self.url, "aud": "boats", "sub": "ann", "exp": now.as_secs() + 600,
            "roles": ["crew"], "deck": "upper"});
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }
        claims
    }

    fn token(&self, changes: &Value) -> String {
        self.signer.sign(&self.claims(changes)).unwrap()
    }

    /// A configuration that puts `prefix` before names.
    fn configuration(&self, prefix: &str) -> String {
        let configuration = json!({
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{
                "issuer": {"url": self.url, "audiences": ["boats"], "certificateAuthority": self.server.authority_pem()},
                "claimValidationRules": [{"expression": "claims.deck == 'upper'", "message": "upper deck only"}],
                "claimMappings": {
                    "username": {"expression": format!("'{prefix}' + claims.sub")},
                    "groups": {"claim": "roles", "prefix": "boat:"},
                    "extra": [{"key": "boats.test/deck", "valueExpression": "claims.deck"}],
                },
                "userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "reserved"}],
            }],
            "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]},
        });
        configuration.to_string()
    }
}

/// Who the server takes the token's owner for.
fn whoami(plane: &ControlPlane, token: &str) -> Result<Value, String> {
    let found = output(&mut plane.kubectl_as(token, "auth whoami -o json"));
    if !found.status.success() {
        return Err(String::from_utf8_lossy(&found.stderr).into_owned());
    }
    let review: Value = serde_json::from_slice(&found.stdout).unwrap();
    Ok(review["status"]["userInfo"].clone())
}

fn name(plane: &ControlPlane, token: &str) -> Result<String, String> {
    let user = whoami(plane, token)?;
    Ok(user["username"].as_str().unwrap_or_default().to_owned())
}

/// Replaces a file in one step, as careful writers do.
fn replace(path: &Path, text: &str) {
    let whole = path.with_extension("new");
    std::fs::write(&whole, text).unwrap();
    std::fs::rename(whole, path).unwrap();
}

#[test]
fn users_of_an_identity_provider_are_let_in() {
    let folder = Scratch::new("oidc");
    let file = folder.path().join("authentication.yaml");
    let mut provider = Provider::start();
    std::fs::write(&file, provider.configuration("boat:")).unwrap();
    let plane = ControlPlane::start(&[
        "--disable-scheduler",
        "--disable-controller-manager",
        "--kube-apiserver-arg=enable-bootstrap-token-auth=true",
        &format!(
            "--kube-apiserver-arg=authentication-config={}",
            file.display()
        ),
    ]);
    let ann = provider.token(&json!({"jti": "t1"}));
    let user = whoami(&plane, &ann).unwrap();
    assert_eq!(user["username"], "boat:ann");
    assert_eq!(user["groups"], json!(["boat:crew", "system:authenticated"]));
    let extra = json!({"authentication.kubernetes.io/credential-id": ["JTI=t1"], "boats.test/deck": ["upper"]});
    assert_eq!(user["extra"], extra);

    let look = "get configmaps";
    assert!(!output(&mut plane.kubectl_as(&ann, look)).status.success());
    run(&mut plane
        .sampan
        .kubectl("create clusterrolebinding crew --clusterrole=view --group=boat:crew"));
    run(&mut plane.kubectl_as(&ann, look));

    let refused = refused(&plane, &provider);
    changes(&plane, &mut provider, &file);
    newcomers(&plane);
    println!(
        "identity: a provider's user let in with groups and extra fields, {refused} tokens that are not good refused, its new keys \
         found, its file read again; {} requests came to it",
        provider.server.total()
    );
}

/// How many tokens were refused.
fn refused(plane: &ControlPlane, provider: &Provider) -> usize {
    let forged = signer().sign(&provider.claims(&json!({}))).unwrap();
    let changed = [
        json!({"exp": 1}),
        json!({"exp": null}),
        json!({"nbf": 99_999_999_999_u64}),
        json!({"aud": "trains"}),
        json!({"iss": "https://other.test"}),
        json!({"deck": "lower"}),
        json!({"deck": null}),
        json!({"sub": null}),
        json!({"roles": 5}),
    ];
    let tokens = changed.iter().map(|changes| provider.token(changes));
    let tokens: Vec<String> = tokens.chain([forged]).collect();
    for (index, token) in tokens.iter().enumerate() {
        let said = name(plane, token).expect_err(&format!("token {index} is let in"));
        assert!(said.contains("Unauthorized"), "token {index}: {said}");
    }
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": provider.token(&json!({"deck": "lower"}))}});
    let file = plane.sampan.data_dir.with_file_name("review.json");
    std::fs::write(&file, review.to_string()).unwrap();
    let answer = run(&mut plane.sampan.kubectl(&format!(
        "create --raw /apis/authentication.k8s.io/v1/tokenreviews -f {}",
        file.display()
    )));
    assert!(answer.contains("upper deck only"), "{answer}");
    tokens.len()
}

fn changes(plane: &ControlPlane, provider: &mut Provider, file: &Path) {
    // The provider signs with another key from now on.
    let before = provider.token(&json!({}));
    provider.signer = signer();
    *provider.keys.lock().unwrap() = provider.signer.verifier().jwks();
    let token = provider.token(&json!({}));
    eventually("the new key is known", || name(plane, &token));
    assert!(name(plane, &before).is_err(), "the old key is good no more");

    replace(file, &provider.configuration("ship:"));
    let is = |expected: &str| {
        eventually("the changed file holds", || match name(plane, &token) {
            Ok(name) if name == expected => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    is("ship:ann");
    replace(file, "jwt: [{}]");
    let log = || std::fs::read_to_string(&plane.sampan.log).unwrap();
    eventually("the broken file is told of", || {
        let told = log().contains("expected kind AuthenticationConfiguration");
        told.then_some(()).ok_or_else(log)
    });
    is("ship:ann");
    // Names that the cluster uses itself are not the provider's to give.
    replace(file, &provider.configuration("system:"));
    eventually("the reserved name is refused", || {
        name(plane, &token).err().ok_or("it is let in".to_owned())
    });

    // Without credentials, only what the file names.
    let ask = |path: &str| {
        let arguments = ["-sko", "/dev/null", "-w", "%{http_code}"];
        let mut curl = std::process::Command::new("curl");
        run(curl.args(arguments).arg(format!("{}{path}", plane.url)))
    };
    assert_eq!(
        (ask("/livez"), ask("/version")),
        ("200".into(), "401".into())
    );
}

fn newcomers(plane: &ControlPlane) {
    plane.sampan.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
            "metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"},
            "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
                "auth-extra-groups": "system:bootstrappers:docks"}})
        .to_string(),
    );
    let user = whoami(plane, "abcdef.0123456789abcdef").unwrap();
    let groups = json!([
        "system:bootstrappers",
        "system:bootstrappers:docks",
        "system:authenticated"
    ]);
    assert_eq!(
        (&user["username"], &user["groups"]),
        (&json!("system:bootstrap:abcdef"), &groups)
    );
    assert!(name(plane, "abcdef.0123456789abcdee").is_err());
}

#[test]
fn arguments_describe_a_provider_too() {
    let folder = Scratch::new("oidc");
    let authority = folder.path().join("ca.crt");
    let provider = Provider::start();
    std::fs::write(&authority, provider.server.authority_pem()).unwrap();
    let arguments = [
        format!("oidc-issuer-url={}", provider.url),
        "oidc-client-id=boats".to_owned(),
        format!("oidc-ca-file={}", authority.display()),
        "oidc-groups-claim=roles".to_owned(),
        "oidc-required-claim=deck=upper".to_owned(),
        "oidc-signing-algs=ES256,RS256".to_owned(),
        "anonymous-auth=false".to_owned(),
    ];
    let arguments = arguments.map(|one| format!("--kube-apiserver-arg={one}"));
    let mut options = vec!["--disable-scheduler", "--disable-controller-manager"];
    options.extend(arguments.iter().map(String::as_str));
    let plane = ControlPlane::start(&options);
    let user = whoami(&plane, &provider.token(&json!({}))).unwrap();
    assert_eq!(user["username"], format!("{}#ann", provider.url));
    assert_eq!(user["groups"], json!(["crew", "system:authenticated"]));
    let below = provider.token(&json!({"deck": "lower"}));
    assert!(name(&plane, &below).is_err());
}
