//! Signs and verifies JSON Web Tokens with `HS256`, compatibly with Slurm.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::hmac;
use serde_json::{Value, json};
use thiserror::Error;

/// The reason why a token is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TokenError {
    /// The text is not a token, or was signed with another key.
    #[error("the token was not issued by this cluster")]
    Signature,
    /// The signature is right, but the header or the claims are not.
    #[error("the token must use the algorithm HS256 and have the claim exp")]
    Contents,
    #[error("the token has expired, or is not valid yet")]
    Time,
}

/// Returns a signed token with these claims, which must include `exp`.
pub fn sign(key: &[u8], claims: &Value) -> String {
    let header = BASE64.encode(json!({"alg": "HS256", "typ": "JWT"}).to_string());
    let signed = format!("{header}.{}", BASE64.encode(claims.to_string()));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes());
    format!("{signed}.{}", BASE64.encode(signature))
}

/// Verifies a token and returns its claims. Nothing in it is parsed before its signature has been checked.
pub fn verify(key: &[u8], token: &str, now_s: u64) -> Result<Value, TokenError> {
    let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Signature)?;
    let signature = BASE64.decode(signature).map_err(|_| TokenError::Signature)?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::verify(&key, signed.as_bytes(), &signature).map_err(|_| TokenError::Signature)?;

    let (header, claims) = signed.split_once('.').ok_or(TokenError::Contents)?;
    if decode_part(header)?["alg"] != "HS256" {
        return Err(TokenError::Contents);
    }
    let claims = decode_part(claims)?;
    let begins_s = claims["nbf"].as_f64().unwrap_or(0.0);
    let ends_s = claims["exp"].as_f64().ok_or(TokenError::Contents)?;
    if (begins_s..ends_s).contains(&(now_s as f64)) { Ok(claims) } else { Err(TokenError::Time) }
}

fn decode_part(part: &str) -> Result<Value, TokenError> {
    let bytes = BASE64.decode(part).map_err(|_| TokenError::Contents)?;
    serde_json::from_slice(&bytes).map_err(|_| TokenError::Contents)
}

/// Returns a new secret for a one-time link or a cookie: 128 random bits as 32 hexadecimal digits.
pub fn random_secret() -> String {
    format!("{:032x}", rand::random::<u128>())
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
            (good.clone(), 9, TokenError::Time),
            (good.clone(), 20, TokenError::Time),
            (sign(b"other", &claims), 15, TokenError::Signature),
            (good.replacen(".e", ".f", 1), 15, TokenError::Signature),
            (format!("{unsigned}."), 15, TokenError::Signature),
            (format!("{unsigned}.{}", BASE64.encode(tag)), 15, TokenError::Contents),
            (sign(b"key", &json!({"sun": "alice"})), 15, TokenError::Contents),
            (String::new(), 15, TokenError::Signature),
        ];
        for (token, now_s, why) in rows {
            assert_eq!(verify(b"key", &token, now_s), Err(why), "{token}");
        }
    }
}
