//! Tests `srun --pty` by typing into an interactive shell on a node.

use gpun_e2e::{Cluster, Terminal, User};
use sha2::{Digest as _, Sha256};

const TOML: &str = "[cluster]\nname = \"terminal\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// A full-screen program that shows the terminal's size whenever it changes, and exits when `q` is pressed.
const FULL_SCREEN: &str = r#"#!/usr/bin/python3
import os, select, signal, termios, tty
def draw(*_):
    columns, rows = os.get_terminal_size()
    # Unbuffered: a second signal may interrupt this handler, and sys.stdout is not reentrant.
    os.write(1, f'\x1b[H\x1b[2J{rows}x{columns} \u00e9\u4e16'.encode())
before = termios.tcgetattr(0)
tty.setraw(0)
os.write(1, b'\x1b[?1049h')
signal.signal(signal.SIGWINCH, draw)
draw()
# With a timeout: Python would not handle a signal that arrives just before a blocking read.
while not select.select([0], [], [], 0.1)[0] or os.read(0, 1) != b'q':
    pass
termios.tcsetattr(0, termios.TCSADRAIN, before)
print('\x1b[?1049lleft')
"#;

/// Starts bash on a node, in a terminal of 30 rows and 100 columns.
fn start_shell(cluster: &Cluster) -> Terminal {
    let mut command = cluster.shell(ALICE, "exec srun --pty bash --norc --noprofile");
    command.env("PS1", "$ ").env("TERM", "xterm");
    Terminal::start(&command, 30, 100)
}

#[test]
fn a_shell_on_a_node_is_a_shell() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    std::fs::write(cluster.work().join("full"), FULL_SCREEN).unwrap();
    let mut terminal = start_shell(&cluster);
    terminal.until("$ ");

    // The terminal echoes what is typed. So the test waits for computed texts such as `$((1+1))`, which only a
    // command that has run can print.
    terminal.press("tty; stty size; echo $SLURM_JOB_NAME-$SLURM_PROCID-$((1+1))\n");
    terminal.until("/dev/pts/");
    terminal.until("30 100");
    terminal.until("bash-0-2");

    // Ctrl-C interrupts a command. A single process prints and then sleeps, so that it is in the foreground once the
    // text appears. The shell itself would ignore a Ctrl-C between two commands.
    terminal.press("sh -c 'echo sleeps-$((1+1)); exec sleep 1000'\n");
    terminal.until("sleeps-2");
    terminal.press("\x03");
    terminal.until("^C");
    terminal.until("$ ");
    terminal.press("echo interrupted-$?\n");
    terminal.until("interrupted-130");

    // Ctrl-Z stops a command.
    terminal.press("sh -c 'echo sleeps-$((1+2)); exec sleep 1000'\n");
    terminal.until("sleeps-3");
    terminal.press("\x1a");
    terminal.until("Stopped");
    terminal.press("kill %1; wait; fg; echo jobs-$((2+2))\n");
    terminal.until("jobs-4");

    // A full-screen program gets single keys and changes of size.
    terminal.press("python3 full\n");
    terminal.until("30x100 é世");
    terminal.resize(40, 120);
    terminal.until("40x120 é世");
    terminal.press("q");
    terminal.until("left");

    // A large paste passes through srun's input window as fast as the program reads it.
    terminal.press("stty -echo; echo reads-$((2+3)); sha256sum\n");
    terminal.until("reads-5");
    let line = format!("{}\n", "0123456789abcdef".repeat(64));
    let pasted = line.repeat(1024);
    terminal.press(&pasted);
    terminal.press("\x04");
    terminal.until(&format!("{}  -", hex::encode(Sha256::digest(&pasted))));
    terminal.press("stty echo; exit 7\n");
    assert_eq!(terminal.wait(), 7);
    cluster.wait_clean();
}

#[test]
fn a_shell_outlives_the_daemons() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    let mut terminal = start_shell(&cluster);
    terminal.until("$ ");
    terminal.press("X=kept; echo before-$((1+1))\n");
    terminal.until("before-2");

    // The shell answers while each daemon is down, and after its restart.
    for (round, pid_file) in ["run/gpund-n1.pid", "ctl.pid"].into_iter().enumerate() {
        cluster.kill(pid_file);
        terminal.press(&format!("echo $X-during-$((1+{round}))\n"));
        terminal.until(&format!("kept-during-{}", 1 + round));
        cluster.start();
        terminal.press(&format!("echo $X-after-$((1+{round}))\n"));
        terminal.until(&format!("kept-after-{}", 1 + round));
    }
    terminal.press("exit 3\n");
    assert_eq!(terminal.wait(), 3);
    cluster.wait_clean();
}
