//! A fake daemon for testing which requests the subcommands send, and in which order.

use crate::Client;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

/// Starts a fake daemon. `respond` maps each request (`GET /path`) to a status, headers and body. Returns a client and
/// the log of requests.
pub(crate) fn start_fake_daemon(
    respond: impl Fn(&str) -> (u16, &'static str, String) + Send + 'static,
) -> (Client, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::new(Some(&format!("tcp://{}", listener.local_addr().unwrap())), None).unwrap();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let requests = Arc::clone(&seen);
    // The thread exits with the test process.
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let request = read_request(&mut stream);
            let (status, headers, body) = respond(&request);
            requests.lock().unwrap().push(request);
            let length = body.len();
            let head = format!("HTTP/1.1 {status} -\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n");
            stream.get_mut().write_all((head + &body).as_bytes()).unwrap();
        }
    });
    (client, seen)
}

/// Reads a whole request, and returns its method and its path without the version prefix.
fn read_request(stream: &mut BufReader<std::net::TcpStream>) -> String {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        if line.trim().is_empty() {
            break;
        }
        lines.push(line.to_ascii_lowercase());
    }
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).unwrap();
    let mut words = lines[0].split_whitespace();
    let method = words.next().unwrap();
    let path = words.next().unwrap();
    format!("{} /{}", method.to_uppercase(), path.splitn(3, '/').last().unwrap())
}
