//! The TCP baseline: one connection between the two processes, kept open like a rail's. It runs bare, and with BLAKE3
//! at both ends, which is the upper bound for any backend that verifies its data.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use crate::ends::gb_per_s;

pub(crate) const BARE: &str = "TCP, one stream";
pub(crate) const HASHED: &str = "TCP, hashed at both ends";
/// Bytes hashed and sent at a time: small enough to stay in the CPU cache between the two.
const PIECE: usize = 256 * 1024;

/// Receives into a buffer of `most` bytes, on its own thread, until the sender disconnects.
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

    /// Writes `bytes` and waits for the receiver's acknowledgement. Returns GB/s.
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
