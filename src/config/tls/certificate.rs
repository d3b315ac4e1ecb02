//! Reads the few fields of an X.509 certificate (RFC 5280) that rustls does not expose. It verifies
//! nothing: use it only on the operator's files, or on a certificate that rustls has accepted.

const ANY: Option<u8> = None;
const OBJECT_ID: Option<u8> = Some(0x06);
const SEQUENCE: Option<u8> = Some(0x30);
const SET: Option<u8> = Some(0x31);
const VERSION: Option<u8> = Some(0xA0);
const EXTENSIONS: Option<u8> = Some(0xA3);

const COMMON_NAME_ID: &[u8] = &[0x55, 0x04, 0x03];
const ALTERNATIVE_NAMES_ID: &[u8] = &[0x55, 0x1D, 0x11];

/// What a certificate says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInfo {
    /// Whether it is of X.509 version 1, which has no extensions.
    pub(crate) is_version_1: bool,
    /// The start of its validity, in seconds since 1970.
    pub not_before_s: i64,
    /// The end of its validity.
    pub not_after_s: i64,
    /// The subject's common name, if it has exactly one.
    pub common_name: Option<Vec<u8>>,
    /// Whether it has subject alternative names.
    pub has_alternative_names: bool,
    /// The content of its signature's `AlgorithmIdentifier`.
    pub(super) signature_algorithm: Vec<u8>,
    /// The same for its public key.
    pub(super) key_algorithm: Vec<u8>,
}

/// Reads consecutive DER values.
struct DerReader<'a>(&'a [u8]);

impl<'a> DerReader<'a> {
    /// The content of the next value, if it has this tag; `None` stands for any. Otherwise nothing
    /// is consumed.
    fn next(&mut self, tag: Option<u8>) -> Option<DerReader<'a>> {
        let ([found, first], rest) = self.0.split_first_chunk()?;
        let (size, rest) = match usize::from(*first) {
            size @ ..=0x7F => (size, rest),
            long @ 0x81..=0x83 => {
                let (digits, rest) = rest.split_at_checked(long - 0x80)?;
                (digits.iter().fold(0, |size, &digit| size << 8 | usize::from(digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(size)?;
        tag.is_none_or(|tag| tag == *found).then(|| {
            self.0 = rest;
            DerReader(content)
        })
    }

    /// The contents of the following values with this tag.
    fn all(mut self, tag: Option<u8>) -> impl Iterator<Item = DerReader<'a>> {
        std::iter::from_fn(move || self.next(tag))
    }

    /// The rest of a sequence that starts with the object id `id`.
    fn after_id(mut self, id: &[u8]) -> Option<DerReader<'a>> {
        (self.next(OBJECT_ID)?.0 == id).then_some(self)
    }
}

impl CertificateInfo {
    /// `None` if `der` is not a certificate.
    pub fn parse(der: &[u8]) -> Option<CertificateInfo> {
        let mut fields = DerReader(der).next(SEQUENCE)?.next(SEQUENCE)?;
        let is_version_1 = fields.next(VERSION).is_none();
        let [_serial, algorithm, _issuer, mut validity, subject, key] =
            [(); 6].map(|()| fields.next(ANY));
        let mut time = || seconds_since_1970(validity.as_mut()?.next(ANY)?.0);
        let (not_before_s, not_after_s) = (time()?, time()?);
        let attributes = subject?.all(SET).flat_map(|set| set.all(SEQUENCE));
        let mut names = attributes.filter_map(|one| one.after_id(COMMON_NAME_ID)?.next(ANY));
        let common_name = names.next().filter(|_| names.next().is_none());
        let extensions = fields.next(EXTENSIONS).and_then(|mut list| list.next(SEQUENCE));
        let mut extensions = extensions.into_iter().flat_map(|list| list.all(SEQUENCE));
        Some(CertificateInfo {
            is_version_1,
            not_before_s,
            not_after_s,
            common_name: common_name.map(|name| name.0.to_vec()),
            has_alternative_names: extensions
                .any(|one| one.after_id(ALTERNATIVE_NAMES_ID).is_some()),
            signature_algorithm: algorithm?.0.to_vec(),
            key_algorithm: key?.next(SEQUENCE)?.0.to_vec(),
        })
    }
}

/// Converts `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ`.
fn seconds_since_1970(text: &[u8]) -> Option<i64> {
    let digits = text.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let (year, rest) = digits.split_last_chunk::<10>()?;
    let number =
        |digits: &[u8]| digits.iter().fold(0, |all, digit| all * 10 + i64::from(digit - b'0'));
    let year = match year.len() {
        2 => 1_950 + (number(year) + 50) % 100,
        4 => number(year),
        _ => return None,
    };
    let [month, day, hour, minute, second] = [0, 2, 4, 6, 8].map(|at| number(&rest[at..at + 2]));
    // Counted in years that start in March, so that the leap day comes last.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year / 4 - year / 100 + year / 400;
    let days = year * 365 + leap_days + (153 * month + 2) / 5 + day - 719_469;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};
    use rustls::pki_types::alg_id;

    use super::*;

    #[test]
    fn fields_are_read_and_damage_never_panics() {
        for names in [vec![], vec!["cache.example".to_owned()]] {
            let has_alternative_names = !names.is_empty();
            let mut params = CertificateParams::new(names).unwrap();
            params.distinguished_name.push(DnType::CommonName, "app");
            // The two encodings of a time.
            (params.not_before, params.not_after) =
                (date_time_ymd(2024, 2, 29), date_time_ymd(2101, 3, 1));
            let expected = CertificateInfo {
                is_version_1: false,
                not_before_s: params.not_before.unix_timestamp(),
                not_after_s: params.not_after.unix_timestamp(),
                common_name: Some(b"app".into()),
                has_alternative_names,
                signature_algorithm: alg_id::ECDSA_SHA256.to_vec(),
                key_algorithm: alg_id::ECDSA_P256.to_vec(),
            };
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let der = params.self_signed(&key).unwrap().der().to_vec();
            assert_eq!(CertificateInfo::parse(&der), Some(expected));
            for at in 0..der.len() {
                assert_eq!(CertificateInfo::parse(&der[..at]), None);
                for byte in [0, b'9', 0x83, 0xFF] {
                    CertificateInfo::parse(&[&der[..at], &[byte], &der[at + 1..]].concat());
                }
            }
        }
    }
}
