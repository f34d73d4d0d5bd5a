//! The CertificateSigningRequest with which a node asks for an identity. It contains no secret.
//!
//! The API server records the requester's service account and node in the request, and the requester cannot alter
//! them. Only the issuer may write the status, so the node can trust the authority that it finds there.

use crate::api::{Api, text};
use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateSigningRequestDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use trust::{CertificateRequest, PrivateKey};

const COLLECTION: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const SIGNER: &str = "ublkstor.io/identity";
const PAGE_ITEMS: usize = 500;
/// Enough for both daemons of the largest Kubernetes cluster, twice.
const PAGES_MAX: usize = 40;
/// The reason in the conditions that the issuer sets. It distinguishes the issuer's approval from the operator's.
const REASON: &str = "UblkstorIssuer";
/// The DER of an Ed25519 `SubjectPublicKeyInfo` up to the key (RFC 8410).
const PUBLIC_KEY_PREFIX: [u8; 12] = [0x30, 42, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 33, 0];
/// Kubernetes accepts only certificates as PEM blocks, but any text between them. Authorities are sent as such text.
const AUTHORITY_MARKERS: [(&str, &str); 2] = [
    ("-----BEGIN PUBLIC KEY-----", "(begin of authority)"),
    ("-----END PUBLIC KEY-----", "(end of authority)"),
];

#[derive(Clone, Debug)]
pub(crate) struct SigningRequest(pub(crate) Value);

fn selection() -> String {
    format!("{COLLECTION}?fieldSelector=spec.signerName%3D{SIGNER}")
}

impl SigningRequest {
    pub(crate) fn for_key(key: &PrivateKey) -> Result<Self> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(key.encode().as_bytes()).ok();
        let der = der.context("the private key is not valid PEM")?;
        let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519)?;
        let request = STANDARD.encode(
            rcgen::CertificateParams::default()
                .serialize_request(&pair)?
                .der(),
        );
        let pem = format!(
            "-----BEGIN CERTIFICATE REQUEST-----\n{request}\n-----END CERTIFICATE REQUEST-----\n"
        );
        Ok(Self(json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": { "generateName": "ublkstor-" },
            "spec": { "signerName": SIGNER, "request": STANDARD.encode(pem), "usages": ["client auth", "server auth"] },
        })))
    }

    pub(crate) async fn create(api: &Api, key: &PrivateKey) -> Result<Self> {
        api.write(Method::POST, COLLECTION, &Self::for_key(key)?.0)
            .await
            .map(Self)
    }

    /// Returns `None` if the request was deleted. Another pod may then have created one with the same name.
    pub(crate) async fn reload(&self, api: &Api) -> Result<Option<Self>> {
        let found = api
            .request(Method::GET, &format!("{COLLECTION}/{}", self.name()), None)
            .await?;
        Ok(found
            .filter(|found| found["metadata"]["uid"] == self.0["metadata"]["uid"])
            .map(Self))
    }

    /// Returns the requests for this signer, and the version of the list.
    pub(crate) async fn list(api: &Api) -> Result<(Vec<Self>, String)> {
        let (mut all, mut version, mut next) = (Vec::new(), String::new(), String::new());
        for _ in 0..PAGES_MAX {
            let path = format!("{}&limit={PAGE_ITEMS}&continue={next}", selection());
            let page = api.request(Method::GET, &path, None).await?;
            let page = page.context("Kubernetes does not serve CertificateSigningRequests")?;
            all.extend(
                page["items"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .cloned()
                    .map(Self),
            );
            text(&page["metadata"]["resourceVersion"]).clone_into(&mut version);
            next = utf8_percent_encode(text(&page["metadata"]["continue"]), NON_ALPHANUMERIC)
                .to_string();
            if next.is_empty() {
                return Ok((all, version));
            }
        }
        anyhow::bail!(
            "there are more than {} requests for {SIGNER}; find their sender with `kubectl get csr`, and delete them",
            all.len()
        )
    }

    pub(crate) async fn wait_for_change(api: &Api, version: &str) -> Result<()> {
        api.wait_for_change(&selection(), version).await
    }

    pub(crate) fn name(&self) -> &str {
        text(&self.0["metadata"]["name"])
    }

    /// Returns the time of the creation, in a form that sorts chronologically.
    pub(crate) fn created(&self) -> &str {
        text(&self.0["metadata"]["creationTimestamp"])
    }

    pub(crate) fn user(&self) -> &str {
        text(&self.0["spec"]["username"])
    }

    /// Returns the name and the UID of the node of the pod whose token created the request. Either can be empty.
    pub(crate) fn node(&self) -> (&str, &str) {
        let extra = |key: &str| text(&self.0["spec"]["extra"][key][0]);
        (
            extra("authentication.kubernetes.io/node-name"),
            extra("authentication.kubernetes.io/node-uid"),
        )
    }

    /// The API server has validated the request. The requester chooses the key anyway, so a search for it is safe.
    pub(crate) fn public_key(&self) -> Option<CertificateRequest> {
        let pem = STANDARD.decode(text(&self.0["spec"]["request"])).ok()?;
        let der = CertificateSigningRequestDer::from_pem_slice(&pem).ok()?;
        let mut windows = der.windows(PUBLIC_KEY_PREFIX.len() + 32);
        CertificateRequest::from_bytes(
            windows.find_map(|window| window.strip_prefix(&PUBLIC_KEY_PREFIX))?,
        )
        .ok()
    }

    fn conditions(&self) -> impl Iterator<Item = &Value> {
        self.0["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
    }

    fn condition(&self, kind: &str) -> Option<&Value> {
        self.conditions()
            .find(|condition| condition["type"] == kind)
    }

    pub(crate) fn is_approved_by_operator(&self) -> bool {
        self.condition("Approved")
            .is_some_and(|approval| approval["reason"] != REASON)
    }

    pub(crate) fn refusal(&self) -> Option<&str> {
        let condition = self.condition("Denied").or(self.condition("Failed"))?;
        Some(text(&condition["message"]))
    }

    pub(crate) fn reason_for_waiting(&self) -> Option<&str> {
        Some(text(&self.condition("Waiting")?["message"]))
    }

    /// Returns the text for [`trust::Identity::new`].
    pub(crate) fn certificates(&self) -> Option<String> {
        let bytes = STANDARD
            .decode(self.0["status"]["certificate"].as_str()?)
            .ok()?;
        let restore = |all: String, (pem, plain): &(&str, &str)| all.replace(plain, pem);
        Some(
            AUTHORITY_MARKERS
                .iter()
                .fold(String::from_utf8(bytes).ok()?, restore),
        )
    }

    fn set_certificates(&mut self, certificates: String) {
        let hide = |all: String, (pem, plain): &(&str, &str)| all.replace(pem, plain);
        self.0["status"]["certificate"] = STANDARD
            .encode(AUTHORITY_MARKERS.iter().fold(certificates, hide))
            .into();
    }

    /// Adds a condition, and removes an earlier reason for waiting.
    fn set_condition(&mut self, kind: &str, message: &str) {
        let others = self
            .conditions()
            .filter(|condition| condition["type"] != "Waiting")
            .cloned();
        let new = json!({ "type": kind, "status": "True", "reason": REASON, "message": message });
        self.0["status"]["conditions"] = others.chain([new]).collect();
    }

    async fn update(&mut self, api: &Api, subresource: &str) -> Result<()> {
        let path = format!("{COLLECTION}/{}/{subresource}", self.name());
        self.0 = api.write(Method::PUT, &path, &self.0).await?;
        Ok(())
    }

    pub(crate) async fn approve(&mut self, api: &Api) -> Result<()> {
        if self.condition("Approved").is_some() {
            return Ok(());
        }
        self.set_condition("Approved", "the pod may have the identity of its node");
        self.update(api, "approval").await
    }

    pub(crate) async fn refuse(&mut self, api: &Api, reason: &str) -> Result<()> {
        // An approval cannot be withdrawn.
        let (kind, subresource) = match self.condition("Approved") {
            Some(_) => ("Failed", "status"),
            None => ("Denied", "approval"),
        };
        self.set_condition(kind, reason);
        self.update(api, subresource).await
    }

    pub(crate) async fn postpone(&mut self, api: &Api, reason: &str) -> Result<()> {
        if self.reason_for_waiting() == Some(reason) {
            return Ok(());
        }
        self.set_condition("Waiting", reason);
        self.update(api, "status").await
    }

    pub(crate) async fn complete(&mut self, api: &Api, certificates: String) -> Result<()> {
        self.set_certificates(certificates);
        self.update(api, "status").await
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use trust::{ClusterKey, Identity, KeyRing, Name};

    #[test]
    fn a_request_carries_the_public_key_and_returns_the_certificates_of_both_cluster_keys() {
        let key = PrivateKey::generate();
        let mut request = SigningRequest::for_key(&key).unwrap();
        assert_eq!(request.public_key(), Some(key.request()));
        assert_eq!(request.certificates(), None);

        let ring = KeyRing::new(ClusterKey::generate())
            .with_key(ClusterKey::generate())
            .unwrap();
        request.set_certificates(ring.issue(&key.request(), Name::ROOT, 1));
        let sent = STANDARD
            .decode(text(&request.0["status"]["certificate"]))
            .unwrap();
        assert!(!String::from_utf8(sent).unwrap().contains("PUBLIC KEY"));
        let identity = Identity::new(key, &request.certificates().unwrap()).unwrap();
        assert_eq!(identity.key_ids(), ring.ids());
    }

    #[test]
    fn the_approval_of_the_issuer_is_not_that_of_the_operator() {
        let mut request = SigningRequest(json!({}));
        request.set_condition("Approved", "");
        assert!(!request.is_approved_by_operator());
        request.0["status"]["conditions"][0]["reason"] = "KubectlApprove".into();
        assert!(request.is_approved_by_operator());
    }
}
