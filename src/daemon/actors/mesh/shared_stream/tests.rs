use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use proptest::prelude::*;
use tokio::io::{DuplexStream, duplex, split};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::*;

/// A client, and the server end of its stream after the kind byte.
async fn opened() -> (Arc<SharedStream>, DuplexStream, JoinHandle<Result<(), FrameError>>) {
    let (client, mut server) = duplex(1 << 16);
    let (receive, send) = split(client);
    let (stream, driver) = SharedStream::new(async { Ok((send, receive)) });
    let driving = tokio::spawn(driver);
    assert_eq!(server.read_u8().await.unwrap(), 6);
    (stream, server, driving)
}

/// With paused time, a sleep ends once every task is idle.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

/// A client whose server echoes each call, after as many seconds as its first byte says.
async fn echoing() -> Arc<SharedStream> {
    let (stream, server, _) = opened().await;
    let (receive, send) = split(server);
    tokio::spawn(serve(send, receive, async |call: Vec<u8>| {
        sleep(Duration::from_secs(call[0].into())).await;
        call
    }));
    settle().await;
    stream
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_are_batched_in_a_stable_wire_format() {
    let (stream, mut server, _) = opened().await;
    server.write_u8(6).await.unwrap();
    settle().await;
    let first = stream.call(b"ab").unwrap();
    let second = stream.call(b"c").unwrap();
    let mut piece = [0; 64];
    let length = server.read(&mut piece).await.unwrap();
    assert_eq!(piece[..length], *b"\x01\0\0\0\x02\0\0\0ab\x02\0\0\0\x01\0\0\0c");
    server.write_all(b"\x02\0\0\0\x01\0\0\0z\x09\0\0\0\x01\0\0\0?\x01\0\0\0\0\0\0\0").await.unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (Vec::new(), b"z".to_vec()));
}

#[tokio::test(start_paused = true)]
async fn slow_response_does_not_block_others() {
    let stream = echoing().await;
    let mut slow = stream.call(&[9]).unwrap();
    let quick = stream.call(&[1]).unwrap();
    assert_eq!(quick.await.unwrap(), [1]);
    assert!(slow.try_recv().is_err());
    assert_eq!(slow.await.unwrap(), [9]);
}

#[tokio::test(start_paused = true)]
async fn abandoned_calls_count_until_answered_and_oversized_calls_are_refused() {
    let stream = echoing().await;
    assert!(stream.call(&vec![0; MAX_CALL + 1]).is_none());
    assert_eq!(stream.call(&vec![0; MAX_CALL]).unwrap().await.unwrap().len(), MAX_CALL);
    assert!((0..MAX_IN_FLIGHT).all(|_| stream.call(&[2]).is_some()));
    settle().await;
    assert!(stream.call(&[0]).is_none());
    sleep(Duration::from_secs(3)).await;
    assert_eq!(stream.call(&[0]).unwrap().await.unwrap(), [0]);
}

#[tokio::test(start_paused = true)]
async fn no_call_is_sent_to_a_peer_without_shared_streams() {
    let (stream, server, driving) = opened().await;
    assert!(stream.call(b"early").is_none());
    drop(server);
    assert!(driving.await.unwrap().is_err());
    assert!(stream.call(b"late").is_none());
}

#[tokio::test(start_paused = true)]
async fn pending_calls_fail_when_the_stream_closes() {
    for is_broken in [true, false] {
        let (stream, mut server, driving) = opened().await;
        server.write_u8(6).await.unwrap();
        settle().await;
        let waiting = stream.call(b"a").unwrap();
        if is_broken {
            drop(server)
        } else {
            driving.abort()
        }
        assert!(waiting.await.is_err());
        assert!(stream.call(b"b").is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn server_applies_backpressure_to_a_client_that_does_not_read() {
    let (mut client, server) = duplex(64);
    let (receive, send) = split(server);
    let handled = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&handled);
    tokio::spawn(serve(send, receive, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        async { vec![0; 100] }
    }));
    let calls = [0; 8].repeat(10 * MAX_IN_FLIGHT);
    assert!(tokio::time::timeout(Duration::from_secs(1), client.write_all(&calls)).await.is_err());
    assert!((MAX_IN_FLIGHT..=2 * MAX_IN_FLIGHT).contains(&handled.load(Ordering::Relaxed)));
}

proptest! {
    #[test]
    fn garbage_ends_the_stream_and_yields_no_oversized_call(bytes in prop::collection::vec(0..3_u8, 0..200)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let read = AtomicUsize::new(0);
        let handler = |call: Vec<u8>| {
            read.fetch_add(8 + call.len(), Ordering::Relaxed);
            async { call }
        };
        prop_assert!(runtime.block_on(serve(tokio::io::sink(), &bytes[..], handler)).is_err());
        prop_assert!(read.into_inner() <= bytes.len());
    }
}
