//! JSON Web Tokens with `HS256`, as Slurm makes and takes them.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::hmac;
use serde_json::{Value, json};
use thiserror::Error;

/// Why a token does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Invalid {
    /// It is something else, or of another key.
    #[error("the token is not one of this cluster")]
    Signature,
    /// It is signed, and lacks what every token must have.
    #[error("the token must be of the algorithm HS256 and have the claim exp")]
    Contents,
    /// Its time is over, or has not begun.
    #[error("the token has expired, or is not valid yet")]
    Time,
}

/// Signs claims, which must have `exp`.
pub fn sign(key: &[u8], claims: &Value) -> String {
    let [header, claims] = [&json!({"alg": "HS256", "typ": "JWT"}), claims].map(|part| BASE64.encode(part.to_string()));
    let signed = format!("{header}.{claims}");
    format!("{signed}.{}", BASE64.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes())))
}

/// The claims of a token. Nothing of it is parsed before its signature is checked.
///
/// # Errors
/// [`Invalid`].
pub fn verify(key: &[u8], token: &str, now_s: u64) -> Result<Value, Invalid> {
    let (signed, signature) = token.rsplit_once('.').ok_or(Invalid::Signature)?;
    let signature = BASE64.decode(signature).map_err(|_| Invalid::Signature)?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::verify(&key, signed.as_bytes(), &signature).map_err(|_| Invalid::Signature)?;
    let parse = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
    let parts = signed.split_once('.').and_then(|(header, claims)| parse(header).zip(parse(claims)));
    let (_, claims) = parts.filter(|(header, _)| header["alg"] == "HS256").ok_or(Invalid::Contents)?;
    let (begins, ends) = (claims["nbf"].as_f64().unwrap_or(0.0), claims["exp"].as_f64().ok_or(Invalid::Contents)?);
    if (begins..ends).contains(&(now_s as f64)) { Ok(claims) } else { Err(Invalid::Time) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_7515_is_verified() {
        let key = "AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow";
        let token = "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxl\
                     LmNvbS9pc19yb290Ijp0cnVlfQ.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
        assert_eq!(verify(&BASE64.decode(key).unwrap(), token, 1_300_819_379).unwrap()["iss"], "joe");
    }

    #[test]
    fn only_a_signed_token_within_its_time_counts() {
        let claims = json!({"nbf": 10, "exp": 20, "sun": "alice"});
        let good = sign(b"key", &claims);
        assert_eq!(verify(b"key", &good, 10), Ok(claims.clone()));
        let unsigned = format!("{}.{}", BASE64.encode(r#"{"alg":"none"}"#), BASE64.encode(claims.to_string()));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), unsigned.as_bytes());
        let rows = [
            (good.clone(), 9, Invalid::Time),
            (good.clone(), 20, Invalid::Time),
            (sign(b"other", &claims), 15, Invalid::Signature),
            (good.replacen(".e", ".f", 1), 15, Invalid::Signature),
            (format!("{unsigned}."), 15, Invalid::Signature),
            (format!("{unsigned}.{}", BASE64.encode(tag)), 15, Invalid::Contents),
            (sign(b"key", &json!({"sun": "alice"})), 15, Invalid::Contents),
            (String::new(), 15, Invalid::Signature),
        ];
        for (token, now_s, why) in rows {
            assert_eq!(verify(b"key", &token, now_s), Err(why), "{token}");
        }
    }
}
