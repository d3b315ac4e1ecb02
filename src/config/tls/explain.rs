//! Turns TLS errors into messages that say what is wrong and what to do.

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use super::unsupported::UnsupportedCertificate;

/// Rewords an error from TLS. `other` is the other end: "client", "server" or "peer".
pub fn explain(error: io::Error, other: &str) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
        return error;
    };
    let text = match cause {
        Error::InvalidCertificate(why) => {
            format!("the {other}'s certificate {}", certificate_fault(why))
        }
        Error::NoCertificatesPresented => {
            "the client has no certificate; give it one, or set tls-auth-clients to no or optional"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the server requires a client certificate; give one with --cert and --key".to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            format!("the {other} finds our certificate expired; renew it, or check the clocks")
        }
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            format!("the {other} does not trust the issuer of our certificate; check its CA file")
        }
        Error::AlertReceived(
            AlertDescription::BadCertificate | AlertDescription::UnsupportedCertificate,
        ) => format!("the {other} rejects our certificate; check its names and its key usage"),
        Error::InvalidMessage(_) => format!("the {other} does not speak TLS; check the port"),
        Error::PeerIncompatible(why) => {
            format!("the {other} offers no allowed version or cipher ({why:?}); see tls-protocols")
        }
        cause => format!("TLS error: {cause}"),
    };
    io::Error::new(error.kind(), text)
}

fn certificate_fault(why: &CertificateError) -> String {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext,
        NotValidForName, NotValidForNameContext, NotValidYet, NotValidYetContext, UnknownIssuer,
    };
    if let Some(unsupported) = UnsupportedCertificate::from_error(why) {
        return unsupported.to_string();
    }
    match why {
        Expired | ExpiredContext { .. } => "has expired; renew it".to_owned(),
        NotValidYet | NotValidYetContext { .. } => "is not valid yet; check the clocks".to_owned(),
        UnknownIssuer | BadSignature => {
            "is not signed by a trusted authority; check --cacert or tls-ca-cert-file".to_owned()
        }
        NotValidForName | NotValidForNameContext { .. } => format!(
            "lacks the host's name ({why}); add it as a subject alternative name, or give one \
             that it has with --sni. The common name does not count"
        ),
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "is not meant for this use; add serverAuth or clientAuth to its extendedKeyUsage"
                .to_owned()
        }
        _ => format!("is not valid: {why}"),
    }
}
