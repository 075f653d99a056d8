//! The issuer's HTTP requests: those to the CA, and the check that a host name reaches this cluster.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::ClientTls;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};

use crate::routing::ACME_CHALLENGE_PATH;

const RESPONSE_BYTES_MAX: usize = 1 << 20;
const CA_TIMEOUT: Duration = Duration::from_secs(30);
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one request over a connection of its own. `ca` is a PEM bundle, or empty for the host's.
/// Without it, any certificate is accepted.
async fn fetch(
    request: Request<Bytes>,
    ca: Option<&str>,
    timeout: Duration,
) -> anyhow::Result<Response<Bytes>> {
    let tls =
        ClientTls { ca: ca.unwrap_or_default().to_owned(), identity: None, server_name: None };
    let verification = match ca {
        Some(_) => ServerVerification::Verify,
        None => ServerVerification::InsecureSkip,
    };

    // A tenant chooses the host of a self-check, so its redirects must not be followed.
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(client_tls_config(&tls, verification)?)
        .user_agent(concat!("ironclad/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .build()?;

    let exchange = async {
        let response = client.execute(request.try_into()?).await.map_err(root_cause)?;
        let (head, body) = Response::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(anyhow::Error::from_boxed)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    };
    tokio::time::timeout(timeout, exchange).await.ok().context("no response")?
}

/// Returns only the cause, such as "connection refused". The outer message has the URL, whose random
/// token would make each failure look new.
fn root_cause(error: reqwest::Error) -> anyhow::Error {
    anyhow::anyhow!("{}", anyhow::Error::new(error).root_cause())
}

async fn get(url: &str, ca: Option<&str>, timeout: Duration) -> anyhow::Result<Response<Bytes>> {
    fetch(Request::get(url).body(Bytes::new())?, ca, timeout).await
}

/// Checks that `host` answers a challenge as this cluster does. An order that fails counts against the
/// CA's rate limits.
pub(super) async fn self_check(host: &str, thumbprint: &str) -> anyhow::Result<()> {
    let token = format!("{:032x}", rand::random::<u128>());
    let check = async {
        let mut response =
            get(&format!("http://{host}{ACME_CHALLENGE_PATH}{token}"), None, SELF_CHECK_TIMEOUT)
                .await?;

        // A load balancer in front may redirect everything to HTTPS, which a CA follows.
        if response.status().is_redirection() {
            response = get(
                &format!("https://{host}{ACME_CHALLENGE_PATH}{token}"),
                None,
                SELF_CHECK_TIMEOUT,
            )
            .await?;
        }
        ensure!(
            response.body().trim_ascii() == format!("{token}.{thumbprint}").as_bytes(),
            "another server answers"
        );
        Ok(())
    };

    check.await.map_err(|error| {
        anyhow::anyhow!("http://{host} does not reach this cluster ({error:#}). Point its DNS record here, and open port 80")
    })
}

#[derive(Clone)]
pub(super) struct AcmeHttpClient {
    ca: String,
}

impl AcmeHttpClient {
    pub(super) fn new(ca: String) -> Self {
        Self { ca }
    }

    pub(super) async fn check_directory(&self, url: &str) -> anyhow::Result<()> {
        let status = get(url, Some(&self.ca), CA_TIMEOUT)
            .await
            .with_context(|| format!("cannot reach the CA at {url}"))?
            .status();
        ensure!(status.is_success(), "the CA at {url} responds with {status}");
        Ok(())
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let ca = self.ca.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            match fetch(Request::from_parts(head, body.to_bytes()), Some(&ca), CA_TIMEOUT).await {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(instant_acme::Error::Other(
                    format!("cannot reach the CA: {error:#}").into(),
                )),
            }
        })
    }
}
