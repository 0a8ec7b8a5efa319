//! Orders a certificate through ACME with the HTTP-01 challenge. Every node's proxy can answer the challenge from the
//! account's thumbprint, so the certificate authority may reach any node.

use crate::job_context::{JobContext, build_http_client};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http_body_util::{BodyExt, Full};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, HttpClient, Identifier, NewAccount,
    NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use skep_identity::root_cause_message;
use skep_model::https_routing::{ACCOUNT_SECRET, CHALLENGE_PATH, HTTP_PORT, THUMBPRINT_LABEL};
use skep_model::node::NodeState;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The label on account and certificate secrets that holds the ACME directory URL they belong to.
pub(crate) const DIRECTORY_LABEL: &str = "skep.acme-directory";
/// Timeout for the certificate authority's validation, and separately for its signing.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// Time to wait until every node's proxy answers ACME challenges for a new host name. After that, the certificate is
/// ordered even if some nodes are slow or unreachable.
const PROXY_WAIT_MAX: Duration = Duration::from_secs(15);
const NODE_PAUSE: Duration = Duration::from_millis(200);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Orders a certificate for `host`. Returns the chain and its new private key as PEM.
pub(crate) async fn order_certificate(context: &JobContext, host: &str) -> Result<String> {
    let ordered = async {
        let account = load_or_create_account(context).await?;
        wait_for_challenge_responders(context, host, account.key_thumbprint()).await;
        let mut order =
            account.new_order(&NewOrder::new(&[Identifier::Dns(host.to_owned())])).await.map_err(acme_error)?;
        complete_challenges(&mut order).await?;
        let request = || {
            let key = KeyPair::generate()?;
            let mut subject = CertificateParams::new([host.to_owned()])?;
            subject.distinguished_name = DistinguishedName::new();
            subject.serialize_request(&key).map(|request| (request, key))
        };
        let (request, key) = request().map_err(|error| Error::internal(error.to_string()))?;
        order.finalize_csr(request.der()).await.map_err(acme_error)?;
        let chain = order.poll_certificate(&RetryPolicy::new().timeout(STEP_TIMEOUT)).await.map_err(acme_error)?;
        Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
    };
    let ordered =
        timeout(ORDER_TIMEOUT, ordered).await.unwrap_or_else(|_| Err(Error::unavailable("no response in time")));
    ordered.map_err(|error| error.context(&context.acme.directory))
}

fn acme_error(error: instant_acme::Error) -> Error {
    Error::unavailable(root_cause_message(&error))
}

async fn load_or_create_account(context: &JobContext) -> Result<Account> {
    let _alone = context.account.lock().await;
    let settings = &context.acme;
    let builder = Account::builder_with_http(Box::new(AcmeHttpClient(build_http_client(settings.ca.as_deref())?)));
    let stored = context.control.unredacted_secret(ACCOUNT_SECRET, None);
    let stored = stored.filter(|secret| secret.spec.labels.get(DIRECTORY_LABEL) == Some(&settings.directory));
    match stored.map(|secret| serde_json::from_slice(&secret.spec.data)) {
        Some(Ok(credentials)) => return builder.from_credentials(credentials).await.map_err(acme_error),
        // The parser's message could quote the account's key.
        Some(Err(_)) => {
            tracing::warn!(secret = ACCOUNT_SECRET, "the stored ACME account is unreadable: creating a new one")
        }
        None => {}
    }
    let address = format!("mailto:{}", settings.email);
    let contact = if settings.email.is_empty() { Vec::new() } else { vec![address.as_str()] };
    let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
    let (account, credentials) = builder.create(&new, settings.directory.clone(), None).await.map_err(acme_error)?;
    let labels = [(DIRECTORY_LABEL, settings.directory.as_str()), (THUMBPRINT_LABEL, account.key_thumbprint())];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let data = serde_json::to_vec(&credentials).map_err(|error| Error::internal(error.to_string()))?;
    context
        .control
        .put_internal_secret(SecretSpec { name: ACCOUNT_SECRET.into(), labels, data, ..SecretSpec::default() })
        .await?;
    Ok(account)
}

/// Waits until the HTTPS proxy on every ready node answers ACME challenges for `host`. Ordering earlier could fail
/// validation, and certificate authorities rate-limit failed validations.
async fn wait_for_challenge_responders(context: &JobContext, host: &str, thumbprint: &str) {
    let probe = async |address: IpAddr| {
        let mut stream = tokio::net::TcpStream::connect(SocketAddr::new(address, HTTP_PORT)).await.ok()?;
        stream
            .write_all(format!("GET {CHALLENGE_PATH}ready HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())
            .await
            .ok()?;
        let mut response = String::new();
        stream.take(RESPONSE_BYTES_MAX as u64).read_to_string(&mut response).await.ok()?;
        response.ends_with(thumbprint).then_some(())
    };
    let mut nodes = context.control.nodes();
    nodes.retain(|node| node.status.state == NodeState::Ready);
    let addresses: Vec<IpAddr> = nodes.iter().filter_map(|node| node.status.address.parse().ok()).collect();
    let probe = &probe;
    let all = join_all(addresses.into_iter().map(|address| async move {
        while probe(address).await.is_none() {
            tokio::time::sleep(NODE_PAUSE).await;
        }
    }));
    if timeout(PROXY_WAIT_MAX, all).await.is_err() {
        tracing::debug!("not every node's proxy responds on port 80; continuing with the order");
    }
}

async fn complete_challenges(order: &mut Order) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(acme_error)?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge
                .ok_or_else(|| Error::unavailable("it offers no HTTP-01 challenge"))?
                .set_ready()
                .await
                .map_err(acme_error)?;
        }
    }
    let reason = match order.poll_ready(&RetryPolicy::new().timeout(STEP_TIMEOUT)).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(status) => format!("the order is {status:?}"),
        Err(error) => acme_error(error).message,
    };
    // The challenge has more error detail than the order.
    let mut detail = None;
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
    {
        detail = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone());
    }
    Err(Error::unavailable(format!("{}; the name must lead to port 80 of a node", detail.unwrap_or(reason))))
}

/// Adapts the daemon's HTTP client, including its proxy settings, for the ACME library.
struct AcmeHttpClient(reqwest::Client);

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.0.clone();
        let exchange = async move {
            let (head, body) = request.into_parts();
            let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
            let (head, body) = http::Response::from(client.execute(request.try_into()?).await?).into_parts();
            let body = http_body_util::Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(http::Response::from_parts(head, Full::new(body)).into())
        };
        Box::pin(async move {
            exchange.await.map_err(|error| instant_acme::Error::Other(root_cause_message(&*error).into()))
        })
    }
}
