//! Reads the counters of all TCP connections in this network namespace through sock_diag(7), which needs no privileges.
//!
//! The crate `netlink-packet-sock-diag` is not used, because it either leaves `tcp_info` unparsed, or rejects the
//! shorter `tcp_info` of older kernels.

use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};

use seam_cores::kv_network::tcp::{Connection, Counts};

use super::netlink::{self, attribute, bytes, next_message};

pub(super) const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u32 = 1;
/// The sizes of `inet_diag_req_v2` and `inet_diag_msg`.
const REQUEST_BYTES: usize = 56;
const SOCKET_BYTES: usize = 72;
/// The largest datagram of a dump.
const DUMP_BYTES: usize = 32 << 10;
/// The maximum number of connections to read. Further ones are left out.
pub const MAX_CONNECTIONS: usize = 65_536;

/// The established connections that `keep` accepts. Blocks while the kernel walks its table.
pub fn read(keep: &dyn Fn(&Connection) -> bool) -> io::Result<Vec<Connection>> {
    let mut socket = netlink::open(libc::NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    let mut buffer = vec![0; DUMP_BYTES];
    for family in [libc::AF_INET, libc::AF_INET6] {
        socket.send(&request(family as u8))?;
        'dump: loop {
            let length = socket.read(&mut buffer)?;
            let mut rest = buffer.get(..length).unwrap_or_default();
            while !rest.is_empty() {
                let (kind, body) = next_message(&mut rest).ok_or(ErrorKind::InvalidData)?;
                if kind != SOCK_DIAG_BY_FAMILY {
                    // Any other message is either the end of the dump or an error. Both begin with a status code, which
                    // is a negated errno on failure. Only a failure of the IPv4 dump is returned to the caller; one of
                    // the IPv6 dump is ignored.
                    match bytes(body, 0).map_or(0, i32::from_ne_bytes) {
                        code if code < 0 && family == libc::AF_INET => return Err(io::Error::from_raw_os_error(-code)),
                        _ => break 'dump,
                    }
                }
                if found.len() < MAX_CONNECTIONS {
                    found.extend(connection(body).filter(keep));
                }
            }
        }
    }
    Ok(found)
}

fn request(family: u8) -> Vec<u8> {
    let mut body = vec![family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0];
    body.extend((1_u32 << TCP_ESTABLISHED).to_ne_bytes());
    body.resize(REQUEST_BYTES, 0);
    netlink::request(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP, &body)
}

/// Parses one connection. The offsets refer to `inet_diag_msg` and `tcp_info`, and are stable because the kernel only
/// appends fields.
fn connection(body: &[u8]) -> Option<Connection> {
    let end = |port_at, address_at| {
        let address = match i32::from(*body.first()?) {
            libc::AF_INET => IpAddr::from(bytes::<4>(body, address_at)?),
            _ => IpAddr::from(bytes::<16>(body, address_at)?).to_canonical(),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes(bytes(body, port_at)?)))
    };
    let info = attribute(body.get(SOCKET_BYTES..)?, INET_DIAG_INFO)?;
    let counts = Counts {
        resent_segments: u32::from_ne_bytes(bytes(info, 100)?).into(),
        received_bytes: u64::from_ne_bytes(bytes(info, 128)?),
        sent_segments: u32::from_ne_bytes(bytes(info, 156)?).into(),
    };
    Some(Connection { cookie: u64::from_ne_bytes(bytes(body, 44)?), local: end(4, 8)?, remote: end(6, 24)?, counts })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn both_ends_of_a_connection_are_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let mut sender = TcpStream::connect(server).unwrap();
        let (mut receiver, client) = listener.accept().unwrap();
        sender.write_all(&[7; 1_000]).unwrap();
        receiver.read_exact(&mut [0; 1_000]).unwrap();
        let found = match read(&|it| it.local == server || it.remote == server) {
            Err(error) if error.raw_os_error().is_some() => return println!("skipped: no sock_diag here: {error}"),
            found => found.unwrap(),
        };
        let counts = |local| found.iter().find(|it| it.local == local).unwrap().counts;
        assert_eq!((counts(server).received_bytes, counts(server).sent_segments), (1_000, 0));
        assert_eq!(counts(client).sent_segments - counts(client).resent_segments, 1);
    }
}
