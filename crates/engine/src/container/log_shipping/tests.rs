use super::destination::LogServerAddress;
use super::encode::LogWireFormat;
use super::*;
use crate::container::OutputStreamKind;
use bytes::Bytes;
use skep_model::container::ContainerInfo;
use skep_model::shim_protocol::SyslogFormat;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

fn line(at: i64, text: &str) -> LogLine {
    LogLine { stream: OutputStreamKind::Stdout, at: Timestamp(at), data: Bytes::from(format!("{text}\n")) }
}

fn shipment(dir: &Path, address: &str) -> LogShippingTask {
    let format = LogWireFormat::Syslog {
        format: SyslogFormat::Rfc5424,
        facility: 3,
        hostname: "h".into(),
        tag: "t".into(),
        counts_bytes: false,
    };
    let container = Container::new(ContainerInfo::default(), Vec::new());
    let info = container.info();
    let service = LogDestination { target: LogServerAddress::Tcp(address.into()), format };
    LogShippingTask { service, dir: dir.into(), container, info, link: None }
}

async fn accept(server: &TcpListener) -> BufReader<TcpStream> {
    BufReader::new(server.accept().await.unwrap().0)
}

/// Receives `count` messages and returns their texts.
async fn receive(stream: &mut BufReader<TcpStream>, count: usize) -> Vec<String> {
    let mut texts = Vec::new();
    for _ in 0..count {
        let mut message = String::new();
        stream.read_line(&mut message).await.unwrap();
        texts.push(message.trim().rsplit(' ').next().unwrap().to_owned());
    }
    texts
}

#[tokio::test]
async fn a_service_that_was_away_gets_every_line_once() {
    let dir = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    drop(server);
    let (sender, lines) = mpsc::channel(16);
    let shipping = tokio::spawn(shipment(dir.path(), &address.to_string()).run(LogShippingPosition::default(), lines));
    for (at, text) in [(1, "a"), (2, "b"), (2, "c")] {
        sender.send(line(at, text)).await.unwrap();
    }
    let server = TcpListener::bind(address).await.unwrap();
    let mut stream = accept(&server).await;
    assert_eq!(receive(&mut stream, 3).await, ["a", "b", "c"]);
    // The service restarts, so the next line goes over a new connection.
    drop(stream);
    sender.send(line(3, "d")).await.unwrap();
    let mut stream = accept(&server).await;
    assert_eq!(receive(&mut stream, 1).await, ["d"]);
    drop(sender);
    shipping.await.unwrap();
    assert_eq!(LogShippingPosition::read(dir.path()), LogShippingPosition { at: Timestamp(3), count: 1 });
}

#[tokio::test]
async fn a_new_start_goes_on_behind_the_last_line() {
    let dir = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let position = LogShippingPosition { at: Timestamp(2), count: 2 };
    let (sender, lines) = mpsc::channel(16);
    // The log is re-read starting at the last shipped timestamp.
    for (at, text) in [(2, "b"), (2, "c"), (2, "d"), (3, "e")] {
        sender.send(line(at, text)).await.unwrap();
    }
    drop(sender);
    let address = server.local_addr().unwrap().to_string();
    let shipping = tokio::spawn(shipment(dir.path(), &address).run(position, lines));
    assert_eq!(receive(&mut accept(&server).await, 2).await, ["d", "e"]);
    shipping.await.unwrap();
}
