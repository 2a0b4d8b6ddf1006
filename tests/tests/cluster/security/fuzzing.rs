//! Damaged and stalled handshakes, and random calls by clients of a secured pool.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use mortar_net::Dialer;
use mortar_net::tls::Protocol;
use mortar_proto::data::Hello;
use mortar_proto::frame::{self, Kind};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tests::cluster::{Host, PORT};
use tests::fuzz::grpc::Method;
use tests::fuzz::{self, Generator};
use tonic::transport::Endpoint;

use super::{SOON, secured};

const ROUNDS: usize = 150;
const PROTOCOLS: [Protocol; 3] = [Protocol::Data, Protocol::Grpc, Protocol::Http];
const PATIENCE: Duration = Duration::from_millis(10);

fn client_hello(host: &Host, protocol: Protocol) -> Vec<u8> {
    host.in_network(|| {
        let (listener, mut bytes) = (TcpListener::bind((host.address, 0)).unwrap(), Vec::new());
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        host.dialer()
            .start(stream.into(), protocol, &|| true)
            .unwrap_err();
        listener
            .accept()
            .unwrap()
            .0
            .read_to_end(&mut bytes)
            .unwrap();
        bytes
    })
}

/// brickd may close the connection at any point.
fn send(
    host: &Host,
    dialer: &Dialer,
    protocol: Protocol,
    mut bytes: Vec<u8>,
    generator: &mut Generator,
) {
    (0..generator.random.random_range(0..3)).for_each(|_| generator.corrupt(&mut bytes));
    let mut socket = host.connect_as(dialer, protocol);
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let _ = socket
        .write_all(&bytes)
        .and_then(|()| socket.read(&mut [0]));
    let record = [
        &[23, 3, 3, 0, generator.random.random_range(0..40)][..],
        &bytes,
    ]
    .concat();
    let _ = socket
        .tcp()
        .write_all(&record)
        .and(socket.shutdown(Shutdown::Write));
}

#[test(busy)]
fn handshakes_tokens_and_calls() {
    fuzz::run(
        &[],
        || secured(&["client"]),
        |cluster, generator| {
            let (host, client) = (cluster.host("gfs01"), cluster.host("client"));
            host.mortar("client set client v01=admin").ok();
            client.mortar("--host gfs01 volume list").ok();
            let dialers = [host.dialer(), client.dialer()];
            generator.words.extend(
                [
                    client.token(),
                    "v01".to_owned(),
                    "all".to_owned(),
                    "0".repeat(32),
                ]
                .map(Vec::from),
            );
            for protocol in PROTOCOLS.into_iter().cycle().take(ROUNDS) {
                send(
                    host,
                    &Dialer::default(),
                    protocol,
                    client_hello(host, protocol),
                    generator,
                );
                let credentials = [
                    "Basic YTowMDAwMDAwMDAwMDAwMDAw",
                    "Bearer 00000000000000000000000000000000",
                ];
                let request = format!(
                    "GET / HTTP/1.1\r\nAuthorization: {}\r\n\r\n",
                    credentials.choose(&mut generator.random).unwrap()
                );
                send(host, &dialers[1], Protocol::Http, request.into(), generator);
                let mut hello = Vec::new();
                frame::send(
                    &mut hello,
                    Kind::Hello,
                    &generator.message::<Hello>(".mortar.data.Hello"),
                    &[],
                )
                .unwrap();
                send(host, &dialers[1], protocol, hello, generator);
            }
            let calls = async {
                let endpoint =
                    Endpoint::from_shared(format!("http://{}:{PORT}", host.address)).unwrap();
                for (dialer, service) in dialers.iter().zip(["Security/", "/"]).rev() {
                    let channel = dialer.channel(&endpoint).await.unwrap();
                    for method in Method::all()
                        .iter()
                        .filter(|it| it.path.contains(service))
                        .cycle()
                        .take(ROUNDS)
                    {
                        let _ = tokio::time::timeout(
                            PATIENCE,
                            method.call(channel.clone(), generator.encoded(method.input)),
                        )
                        .await;
                    }
                }
            };
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            host.in_network(|| runtime.block_on(calls));
            5 * ROUNDS
        },
    );
}

#[test]
fn stalled_and_oversized_handshakes_are_closed() {
    let cluster = secured(&[]);
    let (host, began) = (cluster.host("gfs01"), Instant::now());
    let mut sockets = Vec::from(PROTOCOLS.map(|it| host.connect_as(&host.dialer(), it)));
    let record = [&[22, 3, 1, 0x40, 0, 1, 0, 0xff, 0][..], &[0; 0x4000 - 4]].concat();
    let hellos = PROTOCOLS.map(|it| client_hello(host, it));
    for bytes in hellos
        .iter()
        .map(|it| &it[..])
        .chain([&hellos[0][..20], &record.repeat(3)])
    {
        sockets.push(host.connect_as(&Dialer::default(), Protocol::Data));
        // brickd may have closed the connection already.
        let _ = sockets.last().unwrap().write_all(bytes);
    }
    for (at, mut socket) in sockets.into_iter().enumerate() {
        let _ = socket.read_to_end(&mut Vec::new());
        assert!(began.elapsed() < SOON / 3, "connection {at} stayed open");
    }
}
