//! The DNS queries that a challenge needs. Nothing is cached, because every answer is asked for to see a change.

use crate::dns_provider::DNS_PORT;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use skep_model::{Error, Result};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
const DATAGRAM_BYTES_MAX: usize = 4096;
const CNAMES_MAX: usize = 8;

/// Asks its servers in turn, until one answers.
pub(crate) struct Resolver(pub(crate) Vec<SocketAddr>);

impl Resolver {
    pub(crate) async fn of_system() -> Result<Self> {
        let text = tokio::fs::read_to_string(RESOLV_CONF).await;
        let text = text.map_err(|error| Error::unavailable(format!("{RESOLV_CONF}: {error}")))?;
        let listed = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver")?.split_whitespace().next());
        Ok(Self(listed.filter_map(|text| text.parse().ok()).map(|ip| SocketAddr::new(ip, DNS_PORT)).collect()))
    }

    /// Returns the IPv4 and IPv6 addresses of `host`. The list is empty only if the server says that there are none.
    pub(crate) async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>> {
        let name = parse_name(host)?;
        let mut addresses = Vec::new();
        for kind in [RecordType::A, RecordType::AAAA] {
            addresses.extend(self.query(&name, kind).await?.answers.iter().filter_map(|record| match &record.data {
                RData::A(address) => Some(IpAddr::from(address.0)),
                RData::AAAA(address) => Some(IpAddr::from(address.0)),
                _ => None,
            }));
        }
        Ok(addresses)
    }

    /// Returns the end of the chain of CNAMEs that starts at `name`.
    pub(crate) async fn follow_cnames(&self, start: &Name) -> Result<Name> {
        let mut name = start.clone();
        for _ in 0..CNAMES_MAX {
            let Some(target) = self.find_cname(&name).await? else { return Ok(name) };
            name = target;
        }
        Err(Error::unavailable(format!("{start} starts a loop or a chain of {CNAMES_MAX} CNAMEs: shorten it")))
    }

    /// Whether `name` has a CNAME only because a wildcard matches it.
    pub(crate) async fn has_wildcard_cname(&self, name: &Name) -> Result<bool> {
        let Some(target) = self.find_cname(name).await? else { return Ok(false) };
        let sibling = parse_name(&format!("_no-such-name.{}", name.base_name().to_ascii()))?;
        Ok(self.find_cname(&sibling).await? == Some(target))
    }

    pub(crate) async fn find_cname(&self, name: &Name) -> Result<Option<Name>> {
        Ok(self.query(name, RecordType::CNAME).await?.answers.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *name => Some(target.0.clone()),
            _ => None,
        }))
    }

    /// Returns the zone that `name` belongs to.
    pub(crate) async fn find_zone(&self, name: &Name) -> Result<Name> {
        let mut candidate = name.clone();
        while !candidate.is_root() {
            let response = self.query(&candidate, RecordType::SOA).await?;
            if response.answers.iter().any(|one| one.record_type() == RecordType::SOA && one.name == candidate) {
                return Ok(candidate);
            }
            candidate = candidate.base_name();
        }
        Err(Error::unavailable(format!("{name} is in no zone: check the name")))
    }

    /// Returns each authoritative server of `zone` by name. A server whose address cannot be found has none.
    pub(crate) async fn name_servers(&self, zone: &Name) -> Result<Vec<(Name, Self)>> {
        let mut servers = Vec::new();
        for record in self.query(zone, RecordType::NS).await?.answers {
            let RData::NS(server) = record.data else { continue };
            let addresses = self.addresses(&server.0.to_ascii()).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "a name server has no address");
                Vec::new()
            });
            servers.push((server.0, Self(addresses.into_iter().map(|ip| SocketAddr::new(ip, DNS_PORT)).collect())));
        }
        Ok(servers)
    }

    pub(crate) async fn has_txt_value(&self, name: &Name, value: &str) -> Result<bool> {
        let answers = self.query(name, RecordType::TXT).await?.answers;
        let is_wanted = |data: &RData| matches!(data, RData::TXT(text) if text.txt_data.concat() == value.as_bytes());
        Ok(answers.iter().any(|record| is_wanted(&record.data)))
    }

    /// Returns the first response that has the records of `name`, or says that there are none.
    async fn query(&self, name: &Name, kind: RecordType) -> Result<Message> {
        let mut request = Message::query();
        request.metadata.recursion_desired = true;
        request.add_query(Query::query(name.clone(), kind));
        let mut reason = "there is no server to ask".to_owned();
        for server in &self.0 {
            reason = match exchange(*server, &request).await {
                Ok(response) => match response.metadata.response_code {
                    ResponseCode::NoError | ResponseCode::NXDomain => return Ok(response),
                    code => format!("{server}: {code}"),
                },
                Err(error) => format!("{server}: {error}"),
            };
        }
        Err(Error::unavailable(format!("cannot look up {kind} of {name}: {reason}")))
    }
}

/// Parses a name as fully qualified.
pub(crate) fn parse_name(text: &str) -> Result<Name> {
    let mut name = Name::from_ascii(text).map_err(|error| Error::invalid(format!("DNS name {text}: {error}")))?;
    name.set_fqdn(true);
    Ok(name)
}

/// Uses TCP if the datagram is lost or truncated.
async fn exchange(server: SocketAddr, request: &Message) -> io::Result<Message> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    match timeout(UDP_TIMEOUT, exchange_over_udp(server, &bytes, request)).await {
        Ok(Ok(response)) if !response.metadata.truncation => Ok(response),
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => Message::from_vec(&exchange_over_tcp(server, &bytes).await?).map_err(io::Error::other),
    }
}

async fn exchange_over_udp(server: SocketAddr, bytes: &[u8], request: &Message) -> io::Result<Message> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Ok(response) = Message::from_vec(&buffer[..length])
            && response.metadata.id == request.metadata.id
        {
            return Ok(response);
        }
    }
}

pub(crate) async fn exchange_over_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let exchange = async {
        let length = u16::try_from(request.len()).map_err(io::Error::other)?;
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&length.to_be_bytes(), request].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        Ok(response)
    };
    timeout(TCP_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
