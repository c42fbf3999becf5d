//! A TLS server with a fixed reply.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::Arc,
    thread,
};

use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::certificate::Certificate;
use crate::support::Proxy;

/// Starts a server that sends `reply` to the first request of each connection, and then closes it. Returns its port.
pub(crate) fn start(certificate: &Certificate, reply: &'static [u8]) -> u16 {
    let chain = vec![CertificateDer::from_pem_file(&certificate.cert).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&certificate.key).unwrap();
    let listener = Proxy::bind();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            // By now, the client's first use of rustls has installed the provider.
            let provider = CryptoProvider::get_default().unwrap().clone();
            let builder = ServerConfig::builder_with_provider(provider);
            let builder = builder.with_safe_default_protocol_versions().unwrap();
            let config =
                builder.with_no_client_auth().with_single_cert(chain.clone(), key.clone_key());
            let connection = ServerConnection::new(Arc::new(config.unwrap())).unwrap();
            // A probe may send something other than a valid handshake.
            let _served = serve(StreamOwned::new(connection, socket), reply);
        }
    });
    port
}

fn serve(mut stream: StreamOwned<ServerConnection, TcpStream>, reply: &[u8]) -> io::Result<()> {
    stream.read_exact(&mut [0])?;
    stream.write_all(reply)?;
    stream.conn.send_close_notify();
    stream.flush()
}
