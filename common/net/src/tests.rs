//! Handshakes and transfers on loopback.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use mortar_proto::registry::Authority;
use rustls::pki_types::CertificateDer;

use crate::authority::{self, Day};
use crate::tls::{self, Protocol};
use crate::{Dialer, Key, KeyDir, Socket, Token, Trust};

fn key() -> Key {
    Key::generate().unwrap()
}

/// Returns the caller's and the server's end.
fn connect(
    trust: Trust,
    server: &Key,
    chain: Vec<CertificateDer<'static>>,
) -> io::Result<(Socket, Socket)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = Socket::from(TcpStream::connect(listener.local_addr()?)?);
    let far = Socket::from(listener.accept()?.0);
    let (config, caller) = (
        tls::server(server, chain).unwrap().get(Protocol::Data),
        key(),
    );
    let accepted = std::thread::spawn(|| far.accept_tls(config, &|| false));
    let near =
        Dialer::secured(caller.clone(), trust)
            .unwrap()
            .start(near, Protocol::Data, &|| false)?;
    let far = accepted.join().unwrap()?;
    assert_eq!(far.remote_key(), Some(caller.fingerprint()));
    Ok((near, far))
}

fn pair() -> (Socket, Socket) {
    let server = key();
    connect(
        Trust::in_key(server.fingerprint()),
        &server,
        server.self_signed().unwrap(),
    )
    .unwrap()
}

fn accepts(pinned: &Authority, day: Day, signer: &Key, authorities: &[Authority]) -> bool {
    let server = key();
    let chain = authority::issue(&server, &["gfs01".to_owned()], day, signer, authorities);
    connect(pinned.certificate.parse().unwrap(), &server, chain.unwrap()).is_ok()
}

#[test]
fn certificate_of_the_pinned_authority_or_a_successor_is_accepted_at_any_date() {
    let keys: [Key; authority::AUTHORITIES_MAX] = std::array::from_fn(|_| key());
    let create = |at: usize| authority::create(&keys[at], keys[..at].last()).unwrap();
    let all = Vec::from_iter((0..keys.len()).map(create));
    for day in [Day(0), Day(10_000), Day::today(), Day(u64::MAX)] {
        for (pinned, authority) in all.iter().enumerate() {
            for (signer, key) in keys.iter().enumerate() {
                assert_eq!(
                    accepts(authority, day, key, &all[..=signer]),
                    signer >= pinned,
                    "{day:?} {pinned} {signer}"
                );
            }
            assert!(!accepts(authority, day, &key(), &all));
        }
    }
}

#[test]
fn unlisted_key_is_rejected() {
    let server = key();
    assert!(
        connect(
            Trust::in_key(key().fingerprint()),
            &server,
            server.self_signed().unwrap()
        )
        .is_err()
    );
}

#[test]
fn write_resumes_after_a_timeout_while_another_thread_reads() {
    let (near, far) = pair();
    let sent = Vec::from_iter((0..8u32 << 20).flat_map(u32::to_le_bytes));
    near.set_write_timeout(Some(Duration::from_millis(1)))
        .unwrap();
    std::thread::scope(|scope| {
        let mut echo = Some(|| io::copy(&mut (&far).take(sent.len() as u64), &mut &far).unwrap());
        scope.spawn(|| {
            let mut received = vec![0; sent.len()];
            (&near).read_exact(&mut received).unwrap();
            assert!(received == sent);
        });
        let mut left = &sent[..];
        while !left.is_empty() {
            match (&near).write(left) {
                Ok(written) => left = &left[written..],
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock);
                    drop(echo.take().map(|it| scope.spawn(it)));
                }
            }
        }
    });
}

#[test]
fn buffered_input_and_eof_are_visible() {
    let (mut near, mut far) = pair();
    far.write_all(b"ab").unwrap();
    for is_idle in [false, true] {
        near.read_exact(&mut [0]).unwrap();
        assert_eq!(near.is_idle(), is_idle);
    }
    drop(far);
    assert_eq!(near.read(&mut [0]).unwrap(), 0);
    assert!(!near.is_idle());
}

#[test]
fn token_with_any_typo_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let token = KeyDir::new(dir.path()).new_token().unwrap().to_string();
    assert_eq!(
        format!(" {token}\r\n")
            .parse::<Token>()
            .unwrap()
            .to_string(),
        token
    );
    for at in 0..token.len() {
        for typo in ["", "A", "AA", "é"] {
            let typed = [&token[..at], typo, &token[at + 1..]].concat();
            assert_eq!(typed.parse::<Token>().is_ok(), typed == token, "{typed}");
        }
    }
}

#[test]
fn slow_name_resolution_does_not_count_against_the_connect_timeout() {
    const TIMEOUT: Duration = Duration::from_millis(500);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let uri = format!("http://localhost:{}", listener.local_addr().unwrap().port());
    let endpoint = tonic::transport::Endpoint::from_shared(uri)
        .unwrap()
        .connect_timeout(TIMEOUT);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // The resolver queues behind this.
    runtime.spawn_blocking(|| std::thread::sleep(2 * TIMEOUT));
    runtime
        .block_on(Dialer::default().channel(&endpoint))
        .unwrap();
}
