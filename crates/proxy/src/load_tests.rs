//! A proxy with the smallest budget, between a task and clients on the loopback interface.

use crate::access_log::writer::AccessLogs;
use crate::budget::STALLED_MAX;
use crate::budget::limits::Amounts;
use crate::listener::accept_connections;
use crate::proxy_state::ProxyState;
use crate::worker_threads::WorkerThreads;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_model::cluster::SecretBytes;
use skep_model::https_routing::{HttpsRoute, PEER_NAME, ProxyRoutingTable, RouteBackend, RouteWithBackends};
use skep_model::route_settings::RouteSettings;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The last bytes of the clients' addresses.
const GREEDY: u8 = 2;
const MODEST: u8 = 3;
const FRONT: u8 = 4;

/// A megabyte that does not compress.
static LARGE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut bytes = vec![0; 1 << 20];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes).unwrap();
    bytes.into()
});

struct Proxy {
    state: Arc<ProxyState>,
    address: SocketAddr,
    _logs: tempfile::TempDir,
}

struct Session(SendRequest<Empty<Bytes>>);

async fn serve_as_task(listener: TcpListener) {
    let respond = |request: Request<Incoming>| async move {
        let body = if request.uri() == "/large" { LARGE.clone() } else { request.uri().to_string().into() };
        Ok::<_, Infallible>(Response::builder().header("content-type", "text/plain").body(Full::new(body)).unwrap())
    };
    while let Ok((stream, _)) = listener.accept().await {
        let service = hyper::service::service_fn(respond);
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

fn table_for(task: SocketAddr) -> ProxyRoutingTable {
    let own = rcgen::generate_simple_self_signed([PEER_NAME.to_owned()]).unwrap();
    let site = RouteWithBackends {
        route: HttpsRoute { host: "app.test".into(), path: String::new(), port: task.port() },
        timeout: Duration::from_secs(60),
        tasks: vec![RouteBackend {
            container: Some(Default::default()),
            address: Some(task.ip()),
            ..Default::default()
        }],
        settings: RouteSettings { compress: true, ..RouteSettings::default() },
        ..RouteWithBackends::default()
    };
    ProxyRoutingTable {
        sites: vec![site],
        peer: SecretBytes((own.cert.pem() + &own.signing_key.serialize_pem()).into_bytes()),
        fronts: vec![format!("127.0.0.{FRONT}/32").parse().unwrap()],
        ..ProxyRoutingTable::default()
    }
}

impl Proxy {
    async fn start(descriptors: usize) -> Self {
        let task = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let logs = tempfile::tempdir().unwrap();
        let state =
            Arc::new(ProxyState::new(AccessLogs::start(logs.path().into()).unwrap(), Amounts::limits(0, descriptors)));
        state.replace_routing_table(table_for(task.local_addr().unwrap()));
        tokio::spawn(serve_as_task(task));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap().into_std().unwrap();
        let proxy = Self { state: state.clone(), address: listener.local_addr().unwrap(), _logs: logs };
        tokio::spawn(async move { accept_connections(&state, &WorkerThreads::start()?, listener, true).await });
        proxy
    }

    async fn connect(&self, client: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, client], 0).into()).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.connect(self.address).await.unwrap()
    }

    async fn open_session(&self, client: u8) -> Session {
        let mut config = skep_tls::build_client_config(skep_tls::ServerTrustPolicy::AnyServer, None).unwrap();
        config.alpn_protocols = vec![b"h2".into()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = connector.connect("app.test".try_into().unwrap(), self.connect(client).await).await.unwrap();
        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(32 << 10).initial_connection_window_size(1 << 30);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Session(sender)
    }

    fn has_reported(&self, action: &str, client: u8) -> bool {
        let notices = self.state.budget.notices.recent();
        notices.iter().any(|it| it.action.contains(action) && it.cause.starts_with(&format!("127.0.0.{client} ")))
    }
}

impl Session {
    async fn get(&mut self, path: &str, client: u8) -> hyper::Result<Response<Incoming>> {
        let request = Request::get(format!("https://app.test{path}")).header("accept-encoding", "zstd");
        let request = request.header("x-forwarded-for", format!("127.0.0.{client}"));
        self.0.send_request(request.body(Empty::new()).unwrap()).await
    }
}

async fn read_body(response: Response<Incoming>) -> hyper::Result<Bytes> {
    Ok(response.into_body().collect().await?.to_bytes())
}

#[tokio::test]
async fn stalled_streams_cost_only_their_own_client_even_behind_a_front() {
    for (greedy, modest) in [(GREEDY, MODEST), (FRONT, FRONT)] {
        let proxy = Proxy::start(10_000).await;
        let mut modest = proxy.open_session(modest).await;
        let earlier = modest.get("/large", MODEST).await.unwrap();
        let mut greedy = proxy.open_session(greedy).await;
        let mut stalled = Vec::new();
        while !proxy.has_reported("requests", GREEDY) {
            assert!(stalled.len() < 250);
            stalled.push(greedy.get("/large", GREEDY).await);
        }
        assert!(proxy.has_reported("uncompressed", GREEDY));
        for response in [modest.get("/large", MODEST).await.unwrap(), earlier] {
            assert!(zstd::decode_all(&*read_body(response).await.unwrap()).unwrap() == *LARGE);
        }
    }
}

#[tokio::test]
async fn silent_connections_make_room_for_another_client() {
    let proxy = Proxy::start(64).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(proxy.connect(GREEDY).await);
    }
    assert_eq!(silent[0].peek(&mut [0]).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(proxy.open_session(MODEST).await.get("/", MODEST).await.unwrap().status(), 200);
    assert!(proxy.has_reported("ended", GREEDY));
}

#[tokio::test]
async fn a_stream_whose_window_stays_closed_ends_without_its_connection() {
    let proxy = Proxy::start(10_000).await;
    let mut session = proxy.open_session(MODEST).await;
    let stalled = session.get("/large", MODEST).await.unwrap();
    // Each request gives the stream time to fill its window.
    for _ in 0..50 {
        session.get("/", MODEST).await.unwrap();
    }
    proxy.state.budget.audit();
    tokio::time::pause();
    tokio::time::advance(STALLED_MAX).await;
    proxy.state.budget.audit();
    tokio::time::resume();
    assert!(read_body(stalled).await.is_err());
    assert_eq!(session.get("/", MODEST).await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_raw_query_reaches_the_task_encoded() {
    let proxy = Proxy::start(10_000).await;
    let response = proxy.open_session(MODEST).await.get("/?q=é%20", MODEST).await.unwrap();
    assert_eq!(read_body(response).await.unwrap(), "/?q=%C3%A9%20");
}
