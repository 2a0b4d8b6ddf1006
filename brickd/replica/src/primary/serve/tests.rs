use std::net::{Shutdown, TcpListener};
use std::sync::Arc;

use super::super::scrub::test_fixture::{ME, TestReplica, serve_to_end};
use super::connection::send_shutdown_notice;
use super::*;
use brickd_store::brick::Reserve;
use mortar_proto::data::{Hello, Reply, Role as HelloRole};
use mortar_proto::frame::{self, Kind};

/// Connects a client that sends a request before it reads the handshake. Returns the handshake
/// and the reply, if any.
fn ask(node: &TestReplica) -> (Hello, Option<Reply>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (there, _) = listener.accept().unwrap();
    let request = Request::default();
    frame::send(&mut client, Kind::Request, &request, &[]).unwrap();
    let replica = Arc::clone(&node.replica);
    let hello = Hello::new(HelloRole::Client);
    let server = std::thread::spawn(move || serve_to_end(&replica, there, hello));
    let greeting = frame::receive(&mut client).unwrap().decode().unwrap();
    let reply = frame::receive(&mut client).map(|frame| frame.decode().unwrap());
    drop(client);
    server.join().unwrap();
    (greeting, reply.ok())
}

#[test]
fn shutdown_notice_reaches_a_client_that_is_still_sending() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    for _ in 0..2000 {
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (there, _) = listener.accept().unwrap();
        there.shutdown(Shutdown::Read).unwrap();
        let server = std::thread::spawn(move || send_shutdown_notice(&there.into()).unwrap());
        // The send fails if the connection has already been reset.
        let _ = frame::send(
            &mut client,
            Kind::Request,
            &Request::default(),
            &[7; 100].map(|_| &[1u8; 1000][..]),
        );
        server.join().unwrap();
        let reply: Reply = frame::receive(&mut client).unwrap().decode().unwrap();
        assert!(reply.farewell && reply.untouched);
    }
}

#[test_macros::needs_root]
#[test]
fn connection_is_either_served_or_refused_at_shutdown() {
    let node = TestReplica::new(ME, Reserve::default());
    let (greeting, reply) = ask(&node);
    assert_eq!(greeting.refusal, "");
    assert!(reply.is_some());
    node.replica.halt();
    let (greeting, reply) = ask(&node);
    assert_eq!(greeting.refusal, SHUTTING_DOWN);
    assert!(reply.is_none());
}
