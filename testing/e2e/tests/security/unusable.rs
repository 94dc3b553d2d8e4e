//! Certificates that cannot be used get a plain explanation, from a store and from a client.

use super::*;
use tokio::process::Command;

/// Creates `CASE.crt` and `CASE.key` for store 1, and adds their CAs to `ca.crt`.
const CERTIFICATES: &str = r#"set -e
    san='subjectAltName=IP:127.0.0.1,URI:flaredb://store/1'
    p256='ec -pkeyopt ec_paramgen_curve:P-256' p521='ec -pkeyopt ec_paramgen_curve:P-521'
    ca() { # NAME KEY [OPTION...]
      openssl req -x509 -newkey $2 -nodes -keyout $1.key -out $1.crt -subj /CN=$1 "${@:3}"
      cat $1.crt >>ca.crt
    }
    leaf() { # NAME KEY ISSUER EXTENSIONS [OPTION...]
      openssl req -new -newkey $2 -nodes -keyout $1.key -subj /CN=$1 |
        openssl x509 -req -CA $3.crt -CAkey $3.key -set_serial 1 -extfile <(printf "$4") -out $1.crt "${@:5}"
    }
    ca ec "$p256"; ca rsa rsa:2048; ca big "$p521"; ca small rsa:1024; ca ed ed448
    ca pss 'rsa-pss -pkeyopt rsa_keygen_bits:2048'
    ca limited "$p256" -addext 'nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0'
    ca self-signed "$p256" -addext $san
    leaf p521-key "$p521" ec $san
    leaf pss-key 'rsa-pss -pkeyopt rsa_keygen_bits:2048' ec $san
    leaf p521-ca "$p256" big $san -sha256
    leaf sha512 "$p256" big $san -sha512
    leaf pss-salt "$p256" rsa $san -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max
    leaf pss-ca "$p256" pss $san -sigopt rsa_pss_saltlen:digest
    leaf sha1 "$p256" rsa $san -sha1
    leaf small-ca "$p256" small $san
    leaf ed448-ca "$p256" ed $san
    leaf critical "$p256" ec "$san\n1.2.3.4=critical,ASN1:NULL"
    leaf usage "$p256" ec "$san\nextendedKeyUsage=serverAuth"
    leaf constrained "$p256" limited $san
    leaf plain "$p256" ec $san
    leaf not-a-ca "$p256" plain $san; cat plain.crt >>not-a-ca.crt
    leaf pss-good "$p256" rsa $san -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"#;

const CASES: [(&str, &str); 14] = [
    ("p521-key", "unsupported key: use RSA"),
    ("pss-key", "unsupported key: use RSA"),
    ("p521-ca", "has a key of type ECDSA P-521 in its chain"),
    ("sha512", "is signed with ECDSA and SHA-512"),
    ("pss-salt", "is signed with RSA-PSS"),
    ("pss-ca", "RSA-PSS"),
    ("sha1", "is signed with RSA and SHA-1"),
    ("small-ca", "RSA key of fewer than 2048 bits"),
    ("ed448-ca", "is signed with Ed448"),
    ("critical", "has a critical extension"),
    ("usage", "does not allow client authentication"),
    ("constrained", "name constraints"),
    ("self-signed", "is a CA certificate"),
    ("not-a-ca", "is signed by a certificate that is not a CA"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_and_clients_name_the_defect() {
    let mut secure = Secure::prepare(1, &[]);
    let mut openssl = Command::new("bash");
    crate::security::tls::run(openssl.args(["-c", CERTIFICATES]).current_dir(secure.ca.path("")))
        .await;
    let ca = secure.ca.clone();
    let paths = |case: &str| ["crt", "key"].map(|kind| ca.path(&format!("{case}.{kind}")));
    let present = |cluster: &mut Cluster, case: &str| {
        for (flag, path) in ["--tls-cert", "--tls-key"].into_iter().zip(paths(case)) {
            cluster.node_mut(0).set_flag(flag, path.to_str().unwrap());
        }
    };
    let check = |case: &str, cause: &str, text: &str| {
        assert!(text.contains(cause) && !text.contains("Context {"), "{case}: {text}");
    };
    for (case, cause) in CASES {
        present(&mut secure.cluster, case);
        check(case, cause, &rejection(&mut secure.cluster, 0).await);
    }

    present(&mut secure.cluster, "pss-good");
    secure.start(0..1).await;
    for (case, cause) in CASES {
        let ([cert, key], mut options) =
            (paths(case), ClientOptions::new(secure.cluster.endpoints()));
        options.wait_for_ready = false;
        let error =
            match Client::with_credentials(options, &ca.anonymous().with_certificate(cert, key)) {
                Ok(client) => put(&client, "shop", "k").await.unwrap_err(),
                Err(error) => error,
            };
        check(case, cause, &error.message);
    }
}
