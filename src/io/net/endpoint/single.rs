//! A UDP socket with generic receive offload (GRO) disabled, so that each buffer holds one datagram.
//!
//! With GRO, quinn sizes each of its 32 buffers for 64 datagrams. That is 3 MB, more than the rest of an idle gateway's
//! private memory, and short messages gain nothing from it.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};

#[derive(Debug)]
struct NoGroSocket(Arc<dyn AsyncUdpSocket>);

/// Wraps a socket for quinn. Keeps quinn's default if GRO cannot be disabled.
pub(super) fn wrap(runtime: &dyn Runtime, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let same = socket.try_clone()?;
    let socket = runtime.wrap_udp_socket(socket)?;
    Ok(if disable_gro(&same) { Arc::new(NoGroSocket(socket)) } else { socket })
}

#[cfg(target_os = "linux")]
fn disable_gro(socket: &UdpSocket) -> bool {
    use std::os::fd::AsRawFd as _;

    let off: libc::c_int = 0;
    let bytes = size_of_val(&off) as libc::socklen_t;
    // SAFETY: the descriptor is open, and the pointer and length describe `off`, which outlives the call.
    unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_GRO, (&raw const off).cast(), bytes) == 0 }
}

#[cfg(not(target_os = "linux"))]
fn disable_gro(_: &UdpSocket) -> bool {
    false
}

impl AsyncUdpSocket for NoGroSocket {
    fn max_receive_segments(&self) -> usize {
        1
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(context, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use quinn::TokioRuntime;

    use super::*;

    #[tokio::test]
    async fn datagrams_that_were_sent_as_one_arrive_each_in_a_buffer_of_its_own() {
        let bind = || wrap(&TokioRuntime, UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let sender = bind();
        let receiver = bind();
        assert_eq!(receiver.max_receive_segments(), 1);
        let sent: Vec<[u8; 1_200]> = (0..sender.max_transmit_segments().min(4)).map(|at| [at as u8; 1_200]).collect();
        let destination = receiver.local_addr().unwrap();
        let transmit =
            Transmit { destination, ecn: None, contents: sent.as_flattened(), segment_size: Some(1_200), src_ip: None };
        let mut poller = Arc::clone(&sender).create_io_poller();
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        sender.try_send(&transmit).unwrap();

        for datagram in sent {
            let mut buffer = [0; 8_000];
            let mut meta = [RecvMeta::default()];
            let read = poll_fn(|context| receiver.poll_recv(context, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
            tokio::time::timeout(Duration::from_secs(60), read).await.unwrap().unwrap();
            assert_eq!(buffer[..meta[0].len], datagram);
        }
    }
}
