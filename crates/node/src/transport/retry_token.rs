//! Signs the tokens in QUIC's Retry packets. A token holds the dialler's address and the time, and neither is secret.
//!
//! A dialler that has given up answers every packet with a closing Initial, and a busy node answers every Initial with
//! a Retry. quinn reads a Retry's token as frames then, and stops only at a close. So each token begins with one.

use quinn::crypto::{AeadKey, CryptoError, HandshakeTokenKey};
use tollgate_tls::hmac;

use crate::credentials::Credentials;

/// QUIC's `CONNECTION_CLOSE` frame for an application, with code 0 and no reason.
const CLOSE_FRAME: &[u8] = &[0x1d, 0, 0];
const TAG_BYTES: usize = 32;

pub(super) struct TokenKey(hmac::Key);

impl TokenKey {
    pub(super) fn new(credentials: &Credentials) -> Self {
        Self::of_secret(&credentials.secret(b"tollgate retry tokens"))
    }

    fn of_secret(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }
}

impl HandshakeTokenKey for TokenKey {
    fn aead_from_hkdf(&self, nonce: &[u8]) -> Box<dyn AeadKey> {
        Box::new(Self::of_secret(hmac::sign(&self.0, nonce).as_ref()))
    }
}

/// quinn passes no additional data.
impl AeadKey for TokenKey {
    fn seal(&self, data: &mut Vec<u8>, _additional: &[u8]) -> Result<(), CryptoError> {
        *data = [CLOSE_FRAME, hmac::sign(&self.0, data).as_ref(), data].concat();
        Ok(())
    }

    fn open<'a>(
        &self,
        sealed: &'a mut [u8],
        _additional: &[u8],
    ) -> Result<&'a mut [u8], CryptoError> {
        let (head, data) = sealed
            .split_at_mut_checked(CLOSE_FRAME.len() + TAG_BYTES)
            .ok_or(CryptoError)?;
        let tag = head.strip_prefix(CLOSE_FRAME).ok_or(CryptoError)?;
        hmac::verify(&self.0, data, tag).map_err(|_unspecified| CryptoError)?;
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_token_opens_under_its_own_key_and_nonce() {
        let key = |secret: &[u8], nonce: &[u8]| TokenKey::of_secret(secret).aead_from_hkdf(nonce);
        let opens = |key: Box<dyn AeadKey>, mut token: Vec<u8>| {
            key.open(&mut token, &[]).is_ok_and(|it| it == b"address")
        };
        let mut token = b"address".to_vec();
        assert!(key(b"a", b"1").seal(&mut token, &[]).is_ok());
        assert!(opens(key(b"a", b"1"), token.clone()));
        assert!(!opens(key(b"b", b"1"), token.clone()) && !opens(key(b"a", b"2"), token.clone()));
        for at in 0..token.len() {
            let mut changed = token.clone();
            changed[at] ^= 1;
            assert!(key(b"a", b"1").open(&mut changed, &[]).is_err());
            assert!(key(b"a", b"1").open(&mut token.clone()[..at], &[]).is_err());
        }
    }
}
