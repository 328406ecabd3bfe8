//! A company's CA, run by `openssl`: a root, and an intermediate that issues.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::processes::stderr;

/// Commands that write a key to `tls.key`, each in another encoding.
pub(super) const RSA_PKCS1: &str = "genrsa -traditional -out tls.key 2048";
pub(super) const EC_SEC1: &str = "ecparam -name prime256v1 -genkey -out tls.key";
pub(super) const EC_PKCS8: &str = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out tls.key";

/// The keys of certificates are made ahead and taken in turn, since an RSA key can take many seconds on a busy machine.
const KEYS: usize = 3;

const SETTINGS: &str = "
[ca]
default_ca = company
[company]
database = index.txt
new_certs_dir = .
rand_serial = yes
unique_subject = no
default_md = sha256
copy_extensions = copy
policy = any
[any]
commonName = supplied
";

pub(super) struct Company {
    dir: PathBuf,
    issued: AtomicUsize,
}

impl Company {
    pub(super) fn new(dir: PathBuf, new_key: &str) -> Self {
        fs::create_dir(&dir).expect("a directory");
        fs::write(dir.join("ca.cnf"), SETTINGS).expect("written");
        fs::write(dir.join("index.txt"), "").expect("written");
        let issued = AtomicUsize::new(0);
        let company = Self { dir, issued };
        for key in 0..KEYS {
            company.run(&new_key.replace("tls", &key.to_string()));
        }
        for (name, signer) in [("root", ""), ("issuer", "-CA root.crt -CAkey root.key")] {
            company.run(&new_key.replace("tls", name));
            company.run(&format!("req -x509 -days 30 -subj /CN={name} -key {name}.key -out {name}.crt {signer}"));
        }
        company
    }

    fn run(&self, args: &str) {
        let mut command = Command::new("openssl");
        let output = command.args(args.split_whitespace()).current_dir(&self.dir).output();
        let output = output.expect("openssl runs");
        assert!(output.status.success(), "{args}: {}", stderr(&output));
    }

    /// Issues a certificate with the next key. `to` becomes a link to `ca.crt`, `tls.crt` and `tls.key`, with the modes
    /// of a mounted Secret. `names` are as in `DNS:a.test,IP:127.0.0.1`.
    pub(super) fn issue(&self, to: &Path, names: &str, life: Duration) {
        let now = jiff::Timestamp::now();
        let [from, until] = [now, now + life].map(|time| time.strftime("%Y%m%d%H%M%SZ").to_string());
        let key = self.issued.fetch_add(1, Ordering::Relaxed) % KEYS;
        fs::copy(self.dir.join(format!("{key}.key")), self.dir.join("tls.key")).expect("a key");
        self.run(&format!(
            "req -new -subj /CN=holder -key tls.key -out tls.csr -addext subjectAltName={names} \
             -addext extendedKeyUsage=serverAuth,clientAuth"
        ));
        self.run(&format!(
            "ca -batch -notext -config ca.cnf -cert issuer.crt -keyfile issuer.key -in tls.csr -out tls.crt \
             -startdate {from} -enddate {until}"
        ));
        let read = |name| fs::read_to_string(self.dir.join(name)).expect("issued");
        let files = tempfile::tempdir_in(&self.dir).expect("a directory").keep();
        for (name, text) in [
            ("ca.crt", read("root.crt")),
            ("tls.crt", read("tls.crt") + &read("issuer.crt")),
            ("tls.key", read("tls.key")),
        ] {
            fs::write(files.join(name), text).expect("written");
            fs::set_permissions(files.join(name), PermissionsExt::from_mode(0o440)).expect("set");
        }
        symlink(files, self.dir.join("link")).expect("a link");
        fs::rename(self.dir.join("link"), to).expect("swapped");
    }
}
