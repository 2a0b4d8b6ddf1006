//! The status page and the metrics of a secured pool.

use std::io::{Read, Write};

use mortar_net::Dialer;
use mortar_net::tls::Protocol;

use super::{SOON, assert_contains, secured};

#[test]
fn pages_need_https_and_the_current_token() {
    let cluster = secured(&[]);
    let host = cluster.host("gfs02");
    let [old, token] = [(); 2].map(|()| cluster.mortar("gfs01", "pool web-token").ok());
    for path in ["/", "/page.js", "/pool.json", "/metrics"] {
        for (dialer, token, status) in [
            (Dialer::default(), token.trim(), 403),
            (host.dialer(), "", 401),
            (host.dialer(), old.trim(), 401),
            (host.dialer(), token.trim(), 200),
        ] {
            let (mut socket, mut response) =
                (host.connect_as(&dialer, Protocol::Http), String::new());
            write!(
                socket,
                "GET {path} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n"
            )
            .unwrap();
            socket.read_to_string(&mut response).unwrap();
            assert_contains(response, &format!("HTTP/1.0 {status}"));
        }
    }
}

#[test(requires("curl"))]
fn curl_verifies_the_certificate_before_and_after_a_rotation() {
    let cluster = secured(&["client"]);
    let (peer, pinned) = (
        cluster.host("gfs01"),
        cluster.scratch_dir("curl").join("ca.pem"),
    );
    let (token, current) = (
        peer.mortar("pool web-token").ok(),
        peer.key_dir().path().join("ca.pem"),
    );
    std::fs::copy(&current, &pinned).unwrap();
    for ca in [&pinned, &pinned, &current] {
        let curl = format!(
            "curl -sSf --noproxy * --cacert {} -u any:{token} https://gfs02:24017/metrics",
            ca.display()
        );
        assert_contains(cluster.host("client").run(&curl, SOON).ok(), "mortar_");
        peer.mortar("pool rotate-ca").ok();
    }
}

#[test(requires("curl", "openssl"))]
fn certificate_for_browsers_vouches_only_for_the_peers() {
    let cluster = secured(&[]);
    let (peer, dir) = (cluster.host("gfs01"), cluster.scratch_dir("ca"));
    std::fs::write(dir.join("web.pem"), peer.mortar("pool web-ca").ok()).unwrap();
    let mut script = peer.script(&dir, r#"curl -sSf --noproxy '*' --cacert web.pem -u any:$TOKEN https://gfs02:24017/metrics >/dev/null
        for name in DNS:gfs02 DNS:unrelated.example DNS:www.gfs02 IP:192.0.2.1; do
            openssl req -config /dev/null -x509 -newkey ed25519 -nodes -keyout key -subj /O=site -addext subjectAltName=$name \
                -CA $KEYS/ca.pem -CAkey $KEYS/ca-*.key -out site.pem
            ! openssl verify -CAfile web.pem site.pem >&2 || echo $name
        done"#);
    script
        .env("TOKEN", peer.mortar("pool web-token").ok())
        .env("KEYS", peer.key_dir().path());
    assert_eq!(tests::cluster::run(script, SOON).ok(), "DNS:gfs02\n");
}
