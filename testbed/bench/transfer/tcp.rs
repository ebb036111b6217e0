//! One TCP connection between the two processes, kept as a rail's is: bare, and with BLAKE3 at both ends, which is the
//! most that anything can do which verifies what it moves.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use crate::ends::gb_per_s;

pub(crate) const BARE: &str = "TCP, one stream";
pub(crate) const HASHED: &str = "TCP, hashed at both ends";
/// Bytes that are hashed and moved at a time: they stay in the cache between the two.
const PIECE: usize = 256 * 1024;

/// Receives into memory of so many bytes, on a thread of its own, until the sender is gone.
pub(crate) fn receive(most: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || -> io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        let mut memory = vec![1; most];
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head)?;
            let [is_hashed, length @ ..] = head;
            let mut hasher = blake3::Hasher::new();
            for piece in memory[..usize::from_le_bytes(length)].chunks_mut(PIECE) {
                stream.read_exact(piece)?;
                hasher.update(if is_hashed == 1 { piece } else { &[] });
            }
            stream.write_all(hasher.finalize().as_bytes())?;
        }
    });
    address
}

/// The sending end.
pub(crate) struct Tcp {
    stream: TcpStream,
    memory: Vec<u8>,
}

impl Tcp {
    pub(crate) fn to(address: &str, most: usize) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, memory: vec![7; most] })
    }

    /// Until the receiver has confirmed them. GB/s.
    pub(crate) fn write(&self, bytes: u64, is_hashed: bool) -> f64 {
        let (mut stream, length, begun) = (&self.stream, usize::try_from(bytes).unwrap(), Instant::now());
        stream.write_all(&[&[u8::from(is_hashed)][..], &length.to_le_bytes()].concat()).unwrap();
        let mut hasher = blake3::Hasher::new();
        for piece in self.memory[..length].chunks(PIECE) {
            hasher.update(if is_hashed { piece } else { &[] });
            stream.write_all(piece).unwrap();
        }
        let mut found = [0; blake3::OUT_LEN];
        stream.read_exact(&mut found).unwrap();
        assert_eq!(hasher.finalize(), found);
        gb_per_s(bytes, begun.elapsed())
    }
}
