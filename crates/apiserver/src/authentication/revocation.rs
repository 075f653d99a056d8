//! Ends the watches, logs and shells of a credential from `ironclad access grant` once it is revoked
//! or has expired. Kubernetes checks a credential only when a request starts, as we do for all others.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use auth::User;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http_body::{Body, Frame, SizeHint};
use tonic::body::Body as HttpBody;

use super::Authenticator;

/// The group of the ServiceAccounts that `ironclad access grant` creates.
const GRANTED_GROUP: &str = "system:serviceaccounts:ironclad-access";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request extension that completes when the request's token is no longer valid.
#[derive(Clone)]
pub(crate) struct Revocation(Shared<BoxFuture<'static, ()>>);

impl Revocation {
    /// Returns `None` unless `user` was authenticated by such a credential.
    pub(crate) fn watch(
        authenticator: &Arc<Authenticator>,
        user: &User,
        parts: &http::request::Parts,
    ) -> Option<Self> {
        if !user.in_group(GRANTED_GROUP) {
            return None;
        }
        let token = super::bearer_token(parts)?.to_owned();
        let authenticator = authenticator.clone();

        let revoked = async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if authenticator
                    .verify_service_account_token(&token, &authenticator.audiences)
                    .is_err()
                {
                    return;
                }
            }
        };
        Some(Self(revoked.boxed().shared()))
    }

    /// Waits for the revocation of the request with these extensions, or forever.
    pub(crate) fn of_request(extensions: &http::Extensions) -> impl Future<Output = ()> + use<> {
        let revocation = extensions.get::<Self>().cloned();
        async {
            match revocation {
                Some(revocation) => revocation.0.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Makes the body of a request or a response fail at the revocation.
    pub(crate) fn guard(&self, body: HttpBody) -> HttpBody {
        HttpBody::new(RevocableBody { body, revocation: Some(self.clone()) })
    }
}

struct RevocableBody {
    body: HttpBody,
    /// `None` once it has happened.
    revocation: Option<Revocation>,
}

impl Body for RevocableBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Some(revocation) = &mut self.revocation
            && revocation.0.poll_unpin(cx).is_pending()
        {
            return Pin::new(&mut self.body).poll_frame(cx);
        }

        self.revocation = None;
        Poll::Ready(Some(Err(tonic::Status::unauthenticated(
            "the credential was revoked, or has expired",
        ))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
