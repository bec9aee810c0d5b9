//! Tests `--x11` with a mock X server that checks the cookie and echoes the rest.

use std::{
    fs,
    io::{self, Read},
    net::TcpListener,
    thread,
};

use gpun_e2e::{Cluster, User};
use gpun_proto::x11::{FAMILY_WILD, authority_entry};

const TOML: &str = "[cluster]\nname = \"x11\"\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);
const REAL_COOKIE: &[u8; 16] = b"the real cookie!";

/// Connects with a wrong cookie and then with the step's, and sends more than a connection's window each way.
const PROGRAM: &str = r#"
import os, socket
def connect(cookie):
    display = socket.socket(socket.AF_UNIX)
    display.connect("/tmp/.X11-unix/X" + os.environ["DISPLAY"].split("unix/:")[1])
    display.sendall(b"l\0\x0b\0\0\0\x12\0\x10\0\0\0MIT-MAGIC-COOKIE-1\0\0" + cookie)
    return display
cookie = open(os.environ["XAUTHORITY"], "rb").read()[-16:]
assert cookie != b"the real cookie!"
assert connect(bytes(16)).recv(1) == b""
display = connect(cookie)
answers = display.makefile("rb")
for _ in range(20):
    piece = os.urandom(50000)
    display.sendall(piece)
    assert answers.read(len(piece)) == piece
print("echoed")
"#;

/// Starts the mock, and returns its display's number.
fn start_display() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let number = listener.local_addr().unwrap().port() - 6000;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut setup = [0; 48];
            (&stream).read_exact(&mut setup).unwrap();
            assert!(setup.ends_with(REAL_COOKIE));
            let _ = io::copy(&mut &stream, &mut &stream);
        }
    });
    number
}

#[test]
fn a_program_in_a_job_reaches_the_users_display() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], TOML);
    let number = start_display();
    fs::write(cluster.work().join("program.py"), PROGRAM).unwrap();
    let entry = authority_entry(FAMILY_WILD, b"", &number.to_string(), REAL_COOKIE);
    fs::write(cluster.work().join("authority"), entry).unwrap();

    let refusal = "srun: error: n1: an X11 connection was refused";
    let rows: [(&str, &[&str]); 4] = [
        ("srun --x11 python3 program.py", &["echoed\n", refusal, "status 0"]),
        ("salloc --x11=first srun python3 program.py", &["echoed\n", "status 0"]),
        ("DISPLAY= srun --x11 true", &["srun: error: No DISPLAY variable set", "status 255"]),
        ("XAUTHORITY=/dev/null salloc --x11 true", &["has no MIT-MAGIC-COOKIE-1", "status 255"]),
    ];
    for (line, expected) in rows {
        let variables = format!("export DISPLAY=127.0.0.1:{number}.0 XAUTHORITY=$PWD/authority");
        let output = cluster.sh(ALICE, &format!("{variables}; {line} 2>&1; echo status $?"));
        assert!(expected.iter().all(|text| output.contains(text)), "{line}: {output}");
    }
}
