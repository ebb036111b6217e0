//! Finds the Unix user at the other end of a TCP connection, if that end is in this network namespace.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use super::netlink::{self, bytes, next_message};
use super::tcp_sockets::SOCK_DIAG_BY_FAMILY;

const TCP_LISTEN: u8 = 10;

/// Set once sock_diag(7) has found a socket. A kernel without it gives the same error as for an unknown socket.
static HAS_SOCK_DIAG: AtomicBool = AtomicBool::new(false);

/// The kernel's entry for one socket.
struct Entry {
    state: u8,
    uid: u32,
    inode: u64,
}

impl Entry {
    fn owner(&self) -> Option<u32> {
        // A socket that its process has closed has no inode, and is shown as root's. A lookup that finds no connection
        // returns whichever socket listens on that port.
        if self.inode == 0 || self.state == TCP_LISTEN { None } else { Some(self.uid) }
    }
}

/// The user who owns the socket at `remote` that is connected to this process's socket at `local`. Returns `None` if
/// that socket is on another host, in another network namespace, or closed.
pub fn of_peer(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    let ours = canonical(local);
    let theirs = canonical(remote);
    if !HAS_SOCK_DIAG.load(Ordering::Relaxed) {
        if !matches!(query_kernel(ours, theirs), Ok(Some(_))) {
            return Ok(search_proc(theirs, ours)?.and_then(|entry| entry.owner()));
        }
        HAS_SOCK_DIAG.store(true, Ordering::Relaxed);
    }
    Ok(query_kernel(theirs, ours)?.and_then(|entry| entry.owner()))
}

/// Turns an IPv4-mapped address, as a dual-stack socket has it, into an IPv4 address.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Looks up the socket at `source` that is connected to `destination`. This is one lookup in a hash table, which does
/// not block. The offsets refer to `inet_diag_req_v2` and `inet_diag_msg`.
fn query_kernel(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<Entry>> {
    let family = if source.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut body = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
    let all_states = u32::MAX;
    body.extend(all_states.to_ne_bytes());
    body.extend(source.port().to_be_bytes());
    body.extend(destination.port().to_be_bytes());
    for address in [source, destination] {
        match address.ip() {
            IpAddr::V4(ip) => body.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => body.extend(ip.octets()),
        }
    }
    let interface = if let SocketAddr::V6(source) = source { source.scope_id() } else { 0 };
    body.extend(interface.to_ne_bytes());
    let any_cookie = u64::MAX;
    body.extend(any_cookie.to_ne_bytes());

    let mut socket = netlink::open(libc::NETLINK_SOCK_DIAG)?;
    socket.send(&netlink::request(SOCK_DIAG_BY_FAMILY, 0, &body))?;
    let mut response = [0; 1_024];
    let length = socket.read(&mut response)?;
    match next_message(&mut response.get(..length).unwrap_or_default()).ok_or(ErrorKind::InvalidData)? {
        (SOCK_DIAG_BY_FAMILY, message) => Ok(Some(parse_message(message).ok_or(ErrorKind::InvalidData)?)),
        (_, error) => match -bytes(error, 0).map_or(0, i32::from_ne_bytes) {
            libc::ENOENT => Ok(None),
            code => Err(io::Error::from_raw_os_error(code)),
        },
    }
}

fn parse_message(message: &[u8]) -> Option<Entry> {
    Some(Entry {
        state: *message.get(1)?,
        uid: u32::from_ne_bytes(bytes(message, 64)?),
        inode: u32::from_ne_bytes(bytes(message, 68)?).into(),
    })
}

/// Like [`query_kernel`], for sandboxes and kernels without sock_diag. It reads the list of all sockets.
fn search_proc(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<Entry>> {
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            if let Some(entry) = parse_line(&line?, source, destination) {
                return Ok(Some(entry));
            }
        }
    }
    Ok(None)
}

/// Parses a line of `/proc/net/tcp`, if it describes the socket with these addresses.
fn parse_line(line: &str, source: SocketAddr, destination: SocketAddr) -> Option<Entry> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, from, to, state, _, _, _, uid, _, inode, ..] = fields.as_slice() else { return None };
    for (text, wanted) in [(from, source), (to, destination)] {
        if parse_address(text)? != SocketAddr::new(wanted.ip(), wanted.port()) {
            return None;
        }
    }
    Some(Entry { state: u8::from_str_radix(state, 16).ok()?, uid: uid.parse().ok()?, inode: inode.parse().ok()? })
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the host's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for at in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match octets.len() {
        4 => IpAddr::from(bytes::<4>(&octets, 0)?),
        _ => IpAddr::from(bytes::<16>(&octets, 0)?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// The owner of the socket at `remote` according to each of the two sources.
    fn owners(local: SocketAddr, remote: SocketAddr) -> [Option<u32>; 2] {
        let listed = search_proc(canonical(remote), canonical(local)).unwrap();
        [of_peer(local, remote).unwrap(), listed.and_then(|entry| entry.owner())]
    }

    #[test]
    fn a_connection_has_an_owner_until_its_client_closes_it() {
        let own_user = rustix::process::geteuid().as_raw();
        for (listens_on, connects_to) in [
            ("127.0.0.1", "127.0.0.1"),
            ("127.0.0.2", "127.0.0.2"),
            ("::1", "::1"),
            ("::ffff:127.0.0.1", "127.0.0.1"),
            ("127.0.0.1", "::ffff:127.0.0.1"),
        ] {
            if [listens_on, connects_to].concat().contains(':') && TcpListener::bind("[::1]:0").is_err() {
                println!("skipped: no IPv6 here");
                continue;
            }
            let listener = TcpListener::bind((listens_on, 0)).unwrap();
            let client = TcpStream::connect((connects_to, listener.local_addr().unwrap().port())).unwrap();
            let (server, remote) = listener.accept().unwrap();
            let local = server.local_addr().unwrap();
            assert_eq!(owners(local, remote), [Some(own_user); 2], "{remote}");
            drop(client);
            // A child process of another test may hold a copy of the socket until it executes its program.
            assert_eq!((&server).read(&mut [0]).unwrap(), 0);
            assert_eq!(owners(local, remote), [None; 2], "{remote}");
        }
    }

    #[test]
    fn a_remote_peer_has_no_owner_even_if_a_local_process_listens_on_its_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listening = listener.local_addr().unwrap();
        let local = "127.0.0.1:1".parse().unwrap();
        assert_eq!(owners(local, listening), [None; 2]);
        assert_eq!(query_kernel(listening, local).ok().flatten().and_then(|entry| entry.owner()), None);
        assert_eq!(owners(local, "192.0.2.1:40000".parse().unwrap()), [None; 2]);
    }
}
