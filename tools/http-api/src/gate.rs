//! What happens to every request before and after its route: the checks of access, the limits on its body, the log of
//! changes, and the headers that protect a browser.

use crate::access::{Access, Endpoint};
use crate::error::Refusal;
use crate::limits::{BODY_BYTES_MAX, RECEIVE_TIMEOUT};
use crate::pages::is_public;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use operations::Failure;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tower_service::Service as _;

const LOGGED_BYTES_MAX: usize = 1024;
/// Otherwise clients without the token could make the journal drop the lines of changes.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Pages load nothing from other origins, and no other page can embed them.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "same-origin"),
    (CACHE_CONTROL, "no-store"),
];

#[derive(Clone, Debug)]
pub(crate) struct Gate {
    access: Arc<Access>,
    router: Router,
    refusal_logged: Arc<Mutex<Option<Instant>>>,
}

/// Logs a change when it is dropped. The line has no status if the server has stopped before the change has ended.
struct ChangeLine {
    peer: SocketAddr,
    request: String,
    body: String,
    status: Option<u16>,
}

impl Drop for ChangeLine {
    fn drop(&mut self) {
        tracing::info!(peer = %self.peer, request = self.request, body = self.body, status = self.status, "change");
    }
}

fn shortened(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(LOGGED_BYTES_MAX)]).into_owned()
}

impl Gate {
    pub(crate) fn new(access: Access, router: Router) -> Self {
        Self {
            access: Arc::new(access),
            refusal_logged: Arc::default(),
            router,
        }
    }

    pub(crate) async fn answer(
        self,
        request: Request<Incoming>,
        peer: SocketAddr,
        endpoint: Endpoint,
    ) -> Response {
        let (head, body) = request.into_parts();
        let mut response = match self.admit(&head, body, endpoint).await {
            Ok(body) if head.method.is_safe() => self.route(head, body).await,
            // In a task of its own, a change is completed and logged even if its client goes away.
            Ok(body) => match tokio::spawn(self.change(head, body, peer)).await {
                Ok(response) => response,
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            },
            Err(refusal) => {
                let response = ([(CONNECTION, "close")], refusal).into_response();
                self.log_refusal(&head, peer, response.status());
                response
            }
        };
        for (name, value) in HEADERS {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn admit(
        &self,
        head: &Parts,
        body: Incoming,
        endpoint: Endpoint,
    ) -> Result<Bytes, Refusal> {
        self.access.check_site(&head.headers, endpoint)?;
        if !(head.method.is_safe() && is_public(head.uri.path())) {
            self.access.check_token(&head.headers)?;
        }
        let refusal = |status, message: String| Err(Refusal::new(status, Failure::Usage(message)));
        match tokio::time::timeout(
            RECEIVE_TIMEOUT,
            Limited::new(body, BODY_BYTES_MAX).collect(),
        )
        .await
        {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<LengthLimitError>() => refusal(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the body is too large; send at most {BODY_BYTES_MAX} bytes"),
            ),
            Ok(Err(error)) => refusal(
                StatusCode::BAD_REQUEST,
                format!("cannot read the body: {error}"),
            ),
            Err(_) => refusal(
                StatusCode::REQUEST_TIMEOUT,
                format!(
                    "the body did not arrive within {} s; repeat the request",
                    RECEIVE_TIMEOUT.as_secs()
                ),
            ),
        }
    }

    fn log_refusal(&self, head: &Parts, peer: SocketAddr, status: StatusCode) {
        let mut logged = self
            .refusal_logged
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if logged.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_INTERVAL) {
            *logged = Some(Instant::now());
            let request = shortened(format!("{} {}", head.method, head.uri.path()).as_bytes());
            tracing::warn!(%peer, request, status = status.as_u16(), "a request was not admitted");
        }
    }

    async fn change(self, head: Parts, body: Bytes, peer: SocketAddr) -> Response {
        let request = shortened(format!("{} {}", head.method, head.uri).as_bytes());
        let mut line = ChangeLine {
            peer,
            request,
            body: shortened(&body),
            status: None,
        };
        let response = self.route(head, body).await;
        line.status = Some(response.status().as_u16());
        response
    }

    async fn route(mut self, head: Parts, body: Bytes) -> Response {
        let Ok(response) = self
            .router
            .call(Request::from_parts(head, Body::from(body)))
            .await;
        response
    }
}
