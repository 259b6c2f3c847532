//! `AdmissionReview`: builds webhook requests and validates the responses. Pure.

use base64::DecodeError;
use sampan_api::meta::{boolean, entries, get, items, text};
use sampan_api::schema::json_type;
use sampan_util::encoding::lenient_base64;
use serde_json::{Value, json};

use crate::uid::new_uid;

const GROUP: &str = "admission.k8s.io";
const KIND: &str = "AdmissionReview";

/// An AdmissionReview request in a version that the webhook accepts.
pub struct AdmissionReviewRequest {
    uid: String,
    /// Only v1 responses are validated strictly; v1beta1 never was.
    strict: bool,
    body: Value,
}

/// A webhook's validated response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AdmissionReviewResponse {
    pub allowed: bool,
    pub warnings: Vec<String>,
    pub annotations: Vec<(String, String)>,
    /// The raw JSON patch.
    pub patch: Vec<u8>,
    pub patch_type: String,
    /// `response.status`, the reason for a denial.
    pub result: Value,
}

impl AdmissionReviewRequest {
    /// `None` if the webhook accepts no supported review version. `objects` are the new and the old object.
    pub fn new(reviews: &[String], mut described: Value, objects: [&Value; 2]) -> Option<Self> {
        let mut reviews = reviews.iter().map(String::as_str);
        let version = reviews.find(|version| matches!(*version, "v1" | "v1beta1"))?;
        let uid = new_uid();
        described["uid"] = json!(uid);
        for (key, object) in ["object", "oldObject"].into_iter().zip(objects) {
            described[key] = object.clone();
        }
        Some(Self {
            uid,
            strict: version == "v1",
            body: json!({"kind": KIND, "apiVersion": format!("{GROUP}/{version}"), "request": described}),
        })
    }

    pub fn body(&self) -> &Value {
        &self.body
    }

    /// Checks that the response decodes as an AdmissionReview.
    pub fn decode(&self, answer: &Value) -> Result<(), String> {
        let (version, kind) = (text(answer, &["apiVersion"]), text(answer, &["kind"]));
        let spoken = text(&self.body, &["apiVersion"]);
        let known = [format!("{GROUP}/v1"), format!("{GROUP}/v1beta1")];
        if (!kind.is_empty() && kind != KIND)
            || !(version.is_empty() || known.iter().any(|one| one == version))
        {
            return Err(format!(
                "no kind {kind:?} is registered for version {version:?}"
            ));
        }
        if !version.is_empty() && version != spoken {
            let short = |version: &str| version.replace(&format!("{GROUP}/"), "");
            return Err(format!(
                "converting ({}.{KIND}) to ({}.{KIND}): unknown conversion",
                short(version),
                short(spoken)
            ));
        }
        let response = get(answer, "response");
        let allowed = get(response, "allowed");
        if !(allowed.is_null() || allowed.is_boolean()) {
            return Err(format!(
                "json: cannot unmarshal {} into Go struct field AdmissionResponse.response.allowed of type bool",
                json_type(allowed)
            ));
        }
        let patch = get(response, "patch").as_str();
        match patch.map(lenient_base64::decode) {
            Some(Err(error)) => Err(format!(
                "illegal base64 data at input byte {}",
                place(&error)
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the response belongs to this request, and parses it.
    pub fn read(&self, answer: Value, mutating: bool) -> Result<AdmissionReviewResponse, String> {
        let response = get(&answer, "response");
        if !response.is_object() {
            return Err("webhook response was absent".to_owned());
        }
        if self.strict {
            self.check(&answer, response)?;
        }
        let patch = match get(response, "patch") {
            Value::String(patch) => lenient_base64::decode(patch).unwrap_or_default(),
            _ => Vec::new(),
        };
        let patch_type = get(response, "patchType");
        if self.strict {
            check_patch(&patch, patch_type, mutating)?;
        }
        let annotations = entries(response, &["auditAnnotations"]);
        let texts = |list: &[Value]| {
            let texts = list.iter().filter_map(Value::as_str);
            texts.map(str::to_owned).collect()
        };
        Ok(AdmissionReviewResponse {
            allowed: boolean(response, &["allowed"]),
            warnings: texts(items(response, &["warnings"])),
            annotations: annotations
                .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
                .collect(),
            patch_type: match patch_type.as_str() {
                Some(kind) if self.strict => kind.to_owned(),
                _ => "JSONPatch".to_owned(),
            },
            patch: if mutating { patch } else { Vec::new() },
            result: get(response, "status").clone(),
        })
    }

    fn check(&self, answer: &Value, response: &Value) -> Result<(), String> {
        let uid = text(response, &["uid"]);
        if uid != self.uid {
            return Err(format!("expected response.uid={:?}, got {uid:?}", self.uid));
        }
        let (version, kind) = (text(answer, &["apiVersion"]), text(answer, &["kind"]));
        if version != format!("{GROUP}/v1") || kind != KIND {
            let (group, version) = version.rsplit_once('/').unwrap_or(("", version));
            return Err(format!(
                "expected webhook response of {GROUP}/v1, Kind={KIND}, got {group}/{version}, Kind={kind}"
            ));
        }
        Ok(())
    }
}

/// The offset of a base64 decoding error.
fn place(error: &DecodeError) -> usize {
    match error {
        DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol { offset: at, .. } => *at,
        DecodeError::InvalidLength(length) => *length,
        DecodeError::InvalidPadding => 0,
    }
}

fn check_patch(patch: &[u8], kind: &Value, mutating: bool) -> Result<(), String> {
    let why = match (mutating, patch.is_empty(), kind.as_str()) {
        (true, false, None) => "webhook returned response.patch but not response.patchType",
        (true, true, Some(_)) => "webhook returned response.patchType but not response.patch",
        (true, false, Some("")) => "webhook returned invalid response.patchType of \"\"",
        (false, false, _) => "validating webhook may not return response.patch",
        (false, true, Some(_)) => "validating webhook may not return response.patchType",
        _ => return Ok(()),
    };
    Err(why.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn question(reviews: &[&str]) -> Option<AdmissionReviewRequest> {
        let reviews: Vec<String> = reviews.iter().map(|one| (*one).to_owned()).collect();
        let described = json!({"uid": "", "operation": "CREATE"});
        AdmissionReviewRequest::new(&reviews, described, [&json!({"a": 1}), &Value::Null])
    }

    fn answer(question: &AdmissionReviewRequest, response: Value) -> Value {
        let mut response = response;
        response["uid"] = json!(question.uid);
        json!({"apiVersion": "admission.k8s.io/v1", "kind": KIND, "response": response})
    }

    #[test]
    fn the_first_known_form_is_spoken() {
        assert!(question(&["v2", "v3"]).is_none());
        let old = question(&["v2", "v1beta1", "v1"]).unwrap();
        assert_eq!(old.body["apiVersion"], "admission.k8s.io/v1beta1");
        let new = question(&["v1", "v1beta1"]).unwrap();
        assert_eq!(new.body["request"]["object"], json!({"a": 1}));
        assert_eq!(new.body["request"]["uid"], json!(new.uid));
        // A v1beta1 response need not echo the request's UID.
        let bare = json!({"response": {"allowed": true, "patch": STANDARD.encode("[]")}});
        let read = old.read(bare.clone(), true).unwrap();
        assert_eq!(
            (read.patch_type.as_str(), read.patch),
            ("JSONPatch", b"[]".to_vec())
        );
        assert!(
            new.read(bare, true)
                .unwrap_err()
                .contains("expected response.uid=")
        );
    }

    #[test]
    fn what_does_not_answer_the_question_is_refused() {
        let question = question(&["v1"]).unwrap();
        let read = |response: Value, mutating| {
            let answer = answer(&question, response);
            question.read(answer, mutating).map_err(|why| {
                let words = why.split(' ').skip(1);
                words.collect::<Vec<_>>().join(" ")
            })
        };
        let patch = STANDARD.encode("[]");
        for (response, mutating, why) in [
            (
                json!({"patch": patch}),
                true,
                "returned response.patch but not response.patchType",
            ),
            (
                json!({"patchType": "JSONPatch"}),
                true,
                "returned response.patchType but not response.patch",
            ),
            (
                json!({"patch": patch}),
                false,
                "webhook may not return response.patch",
            ),
            (
                json!({"patchType": ""}),
                false,
                "webhook may not return response.patchType",
            ),
        ] {
            assert_eq!(read(response, mutating), Err(why.to_owned()));
        }
        let read = read(
            json!({"allowed": true, "warnings": ["w"], "auditAnnotations": {"k": "v"}}),
            false,
        );
        let expected = AdmissionReviewResponse {
            allowed: true,
            warnings: vec!["w".to_owned()],
            annotations: vec![("k".to_owned(), "v".to_owned())],
            patch_type: "JSONPatch".to_owned(),
            ..AdmissionReviewResponse::default()
        };
        assert_eq!(read, Ok(expected));
        let other = json!({"apiVersion": "v1", "kind": "Pod", "response": {"uid": question.uid}});
        assert_eq!(
            question.read(other, false).unwrap_err(),
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /v1, Kind=Pod"
        );
        assert_eq!(
            question.read(json!({}), false).unwrap_err(),
            "webhook response was absent"
        );
    }
}
