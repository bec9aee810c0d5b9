//! The parts of HTTP that the daemons share: TLS for browsers, and the response to a connection that is refused.

use serde_json::json;
pub use tokio_rustls::TlsAcceptor;

pub use crate::certificate::acceptor;

/// Returns a complete response with the status 503, which both Slurm's clients and the dashboard can read.
pub fn refusal(why: &str) -> Vec<u8> {
    // 1800 is Slurm's error number for a controller that cannot be reached.
    let error = json!({"description": why, "error_number": 1800, "error": why, "source": ""});
    let body = json!({"error": why, "errors": [error], "warnings": []}).to_string();
    let head = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nConnection: close";
    format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes()
}
