# Ordinary commands, which do the same in Bazel's sandbox and on a node: tests/full/bazel_sandbox/mod.rs runs
# both and compares. To add one, write its needed programs, its name and the script:
#
#   ## [PROGRAM …] NAME
#   # differs: ROW: TEXT        only if it does not do the same: a row of the table below, and what
#                               the action's standard error says of it
#   SCRIPT
#
# It runs in a copy of `inputs`, as a genrule does (`set -euo pipefail`), and returns the directory
# `out`. Times, process ids and random numbers must not reach its output or its files.
#
# | Aspect | Bazel's sandbox | ringforge | Workaround |
# |---|---|---|---|
# | inputs | read-only symlinks | [writable files](inputs.md) with a fixed time | |
# | pipes, sockets | kept as outputs | omitted, and named in stderr | |
# | variables | adds `TMPDIR=/tmp` | adds `HOME`, and `PATH` if the command has none | `--action_env` |
# | host name | the machine's | fixed | |
# | files of the machine | all | [those listed](#what-an-action-sees) | declare inputs, or extend `sandbox.toolchain` |
# | `/proc` | own processes writable | read-only | |
# | limits | the machine's | on files, processes and `/tmp` | `sandbox` settings |
# | sandboxes and containers | allowed | `EPERM` | [`namespaces: true`](security.md#root-and-nested-namespaces), or [`init-dockerd: true`](containers.md) |
# | rare system calls | allowed | `io_uring`, message queues, kernel keys and some `netlink` return `EPERM` or `EACCES` | |

#### C and C++

## [gcc] an object file
gcc -c src/hello.c -o out/hello.o
## [gcc] a program with debug information, started
gcc -g src/hello.c -o out/hello; out/hello
## [gcc] an object file beside its source
cd src; gcc -c hello.c; file hello.o
## [gcc] a syntax error
echo 'int main(void) { return x }' >bad.c; gcc -c bad.c
## [gcc] a header that does not exist
echo '#include <no/such.h>' | gcc -x c -c - -o x.o
## [gcc] a dependency file and intermediate files
gcc -MMD -save-temps=obj -c src/hello.c -o out/hello.o; cat out/hello.d; rm out/*.i
## [gcc ar ranlib] a static library
gcc -c src/hello.c -o hello.o; ar rcs out/libhello.a hello.o; ranlib out/libhello.a; ar tv out/libhello.a
## [gcc] a shared library found by its run path
echo 'int two(void) { return 2; }' >two.c
echo 'int two(void); int main(void) { return two(); }' >main.c
gcc -shared -fPIC two.c -o out/libtwo.so
gcc main.c -Lout -ltwo -Wl,-rpath,'$ORIGIN' -o out/main; out/main
## [gcc] a static program
gcc -static src/hello.c -o hello; ./hello; ldd hello 2>&1 || true
## [gcc] link-time optimisation with several jobs
gcc -flto=2 -O2 src/hello.c -o out/hello; out/hello
## [gcc gcov] coverage data beside the objects
gcc --coverage -c src/hello.c -o src/hello.o; gcc --coverage src/hello.o -o hello; ./hello
gcov -o src hello.c | sed -n 1,3p; rm src/hello.* hello hello.c.gcov
## [gcc gprof] a profile in the working directory
gcc -pg src/hello.c -o hello; ./hello; gprof hello gmon.out | sed -n 1p; ls gmon.out; rm hello gmon.out
## [g++] a C++ program that fails
g++ -O1 src/greet.cc -o out/greet; out/greet you me
## [g++] a precompiled header
echo '#include <vector>' >all.h; g++ -x c++-header all.h
echo '#include "all.h"
int main() { return std::vector<int>(3).size(); }' >main.cc
rm all.h; echo '#error not precompiled' >all.h; touch -d 2001-01-01 all.h
g++ -Winvalid-pch main.cc -o main; rm all.h.gch; ./main
## [gcc] OpenMP
echo '#include <omp.h>
int main(void) { int n = 0;
#pragma omp parallel reduction(+:n) num_threads(3)
n++;
return n; }' >main.c; gcc -fopenmp main.c -o main; ./main
## [gcc] address sanitizer: no bug
gcc -fsanitize=address src/bugs.c -o bugs; ./bugs
## [gcc] address sanitizer: a leak
gcc -fsanitize=address -g src/bugs.c -o bugs; ./bugs leak 2>&1 | grep SUMMARY
## [gcc] address sanitizer: an overflow
gcc -fsanitize=address -g src/bugs.c -o bugs; ./bugs overflow 2>&1 | grep SUMMARY
## [gcc] address sanitizer: a use after free
gcc -fsanitize=address src/bugs.c -o bugs; ./bugs free 2>log || code=$?; grep SUMMARY log; rm log; exit $code
## [gcc] leak sanitizer
gcc -fsanitize=leak src/bugs.c -o bugs; ./bugs leak 2>&1 | grep SUMMARY
## [gcc] undefined behaviour sanitizer
gcc -fsanitize=undefined src/bugs.c -o bugs; ./bugs undefined
## [gcc] undefined behaviour sanitizer that stops
gcc -fsanitize=undefined -fno-sanitize-recover src/bugs.c -o bugs; ./bugs undefined
## [gcc] thread sanitizer: no race
gcc -fsanitize=thread src/bugs.c -o bugs; ./bugs
## [gcc] thread sanitizer: a race
gcc -fsanitize=thread -g src/bugs.c -o bugs; ./bugs race 2>&1 | grep SUMMARY
## [gcc] an abort
gcc src/bugs.c -o bugs; ./bugs abort
## [gcc] a crash
gcc src/bugs.c -o bugs; ./bugs crash
## [gcc objdump objcopy strip nm readelf] binary tools
gcc -g src/hello.c -o hello
objcopy --only-keep-debug hello out/hello.debug; strip hello; objcopy --add-gnu-debuglink=out/hello.debug hello
readelf -S hello | grep debuglink; objdump -d hello | wc -l; nm -D hello

#### Debuggers and tracers

## [gdb gcc] a backtrace
gcc -g src/bugs.c -o bugs
gdb -nx -batch -ex 'break puts' -ex run -ex bt bugs 2>&1 | grep -o 'bugs.c:40'
## [gdb gcc] a debugger that attaches to a child
gcc -g src/bugs.c -o bugs; sleep 60 & until grep -q sleep /proc/$!/comm; do :; done; gdb -nx -batch -p $! -ex 'info inferiors' 2>&1 | grep -c 'process'; kill %1
## [gdb] the debugger's own Python
HOME=/tmp gdb -nx -batch -ex 'python print(1 + 1)'
## [strace] calls of a process
strace -e trace=chdir sh -c 'cd src' 2>&1 | grep chdir
## [strace] calls of all children, counted
strace -f -c -o log sh -c 'cat text/poem.txt | wc -l'; grep -c execve log; rm log
## [valgrind gcc] an error that valgrind finds
gcc -g src/bugs.c -o bugs; valgrind -q --error-exitcode=9 ./bugs free 2>&1 | grep -o 'Invalid write.*'
## [setarch] address randomisation switched off
setarch -R grep -c stack /proc/self/maps
## [python3] perf_event_open
python3 -c '
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
attribute = ctypes.create_string_buffer(b"\1\0\0\0\x70\0\0\0", 112)
fd = libc.syscall(298, attribute, 0, -1, -1, 0)
print(fd > 0 or os.strerror(ctypes.get_errno()))'

#### Build tools

## [make gcc] make -C below the sources
make -C src
## [make gcc] make check, with a log beside the sources
make -C src -j2 check; make -C src clean
## [make] make that has nothing to do
touch src/hello; make -C src hello
## [make] make with its own job server
printf 'all: a b\na b:\n\t+@$(MAKE) --no-print-directory -f sub.mk $@.txt\n' >Makefile
printf '%%.txt:\n\techo $* >$@\n' >sub.mk; make -j3 --output-sync | sort
## [make] a recipe that fails
printf 'all:\n\t@echo before; exit 4\n' >Makefile; make
## [gcc make] a configure script in the source directory
cd src; ./configure; make -f config.mk; rm hello config.log
## [gcc make] a configure script in a directory of its own
mkdir build; cd build; ../src/configure; cat config.h; rm config.log
## [cmake make gcc] cmake with make, and ctest
cmake -S src -B build | grep Threads; make -C build | tail -1; cd build; ctest | grep 'tests passed'; ls Testing; rm -r ../build
## [cmake ninja gcc] cmake with ninja, in the source directory
cd src; cmake -G Ninja . | tail -1 | cut -d: -f1; ninja hello | tail -1; ./hello; rm -r CMakeFiles .ninja_log .ninja_deps CMakeCache.txt build.ninja
## [ninja] ninja that builds beside its files
printf 'rule copy\n  command = cp $in $out\nbuild src/copy.c: copy src/hello.c\n' >build.ninja; ninja; ninja; rm .ninja_log
## [pkg-config] pkg-config
pkg-config --version; pkg-config --exists no-such-package

#### Shells

## [bash] a here-document and process substitution
cat <<end; diff <(echo a) <(echo b)
text in $PWD
end
## [bash] a coprocess
coproc cat; echo through >&"${COPROC[1]}"; read -r line <&"${COPROC[0]}"; echo "$line"; kill "$COPROC_PID"
## [bash] job control
set -m; sleep 60 & kill %1; wait %1
## [bash] a trap at the end
trap 'echo bye >out/bye' EXIT; exit 5
## [bash] an unset variable
echo "$no_such_variable"
## [bash] a command that does not exist
no-such-command
## [bash] a file that can't be executed
./text/poem.txt
## [bash] a script among the inputs
tools/tool.sh a 'b c'
## [bash] a directory in place of a command
./src
## [bash] the standard streams by name
echo out >/dev/stdout; echo err >/dev/stderr; echo fd >/dev/fd/1; echo proc >>/proc/self/fd/2
## [bash] standard input is empty
wc -c; read -r line || echo "end: $?"
## [bash] no stream is a terminal
for fd in 0 1 2; do [ -t $fd ] && echo "$fd is a terminal"; done; tty
## [bash] standard output that was closed
exec >&-; echo lost
## [bash] the variables of an action
# differs: variables
env | grep -v -e ^_= -e ^SHLVL= -e ^PWD= | sort
## [bash] the working directory
pwd; pwd -P; echo "$PWD"; ls
## [bash] globs and odd options
shopt -s globstar nullglob dotglob; printf '%s\n' ** | sort
## [dash] dash
dash -euc 'set -- a b; echo $#; cat <<end
$2
end'
## [bash] the umask
umask; touch a; mkdir b; stat -c '%a' a b
## [script] a program in a terminal of its own
script -qec 'tty >/dev/null && echo terminal' /dev/null
## [tmux] a terminal multiplexer
tmux -f /dev/null -S "$PWD/socket" new-session -d 'echo inside >written; sleep 60'
until [[ -s written ]]; do sleep 0.05; done; tmux -S "$PWD/socket" kill-server; rm -f socket
## [tclsh] Tcl
echo 'puts [exec cat text/poem.txt | sed -n 1p]; file mkdir src/tcl; puts [file exists src/tcl]' >a.tcl; tclsh a.tcl
## [bc] bc
echo 'scale=20; 4*a(1)' | bc -l
## [chromium] a browser that reads its settings
chromium --version 2>/dev/null
## [jq] jq
jq -cS . text/data.json

#### Tools that change the tree

## [sed] sed -i on an input
sed -i 's/sun/moon/' text/poem.txt; head -1 text/poem.txt
## [sed] sed -i with a backup
sed -i.orig 's/hello/bye/' src/hello.h; cat src/hello.h
## [perl] perl -i on an input
perl -pi -e 's/sun/moon/' text/poem.txt
## [mv] an input renamed
mv text/table.csv text/renamed.csv; cat text/renamed.csv
## [mv] a directory of inputs renamed
mv src source; ls source | sed -n 1,2p
## [mv] an input moved into another directory
mv text/table.csv src/
## [rm] inputs removed
rm -rf src text/poem.txt; ls
## [rm] everything removed
rm -rf ./*; ls -A
## [cp] an input copied and extended
cp text/table.csv out/table.csv; echo delta,4 >>out/table.csv
## [cp] a tree copied with cp -a
cp -a src copy; ls copy | wc -l
## [cp] a tree copied over itself
# differs: inputs
cp -rL src/. copy; cp -r copy/. src
## [cat] a new file beside a source
echo new >src/new.txt; cat src/new.txt
## [mkdir] a directory beside a source
mkdir -p src/a/b/c; rmdir src/a/b/c
## [tee] an input extended in place
# differs: inputs
echo delta,4 | tee -a text/table.csv
## [bash] an input truncated in place
# differs: inputs
: >text/table.csv
## [chmod] an input made executable
# differs: inputs
chmod +x text/poem.txt
## [chmod] an input made read-only
# differs: inputs
chmod a-w src/hello.c; [ -w src/hello.c ]
## [touch] an input touched
# differs: inputs
touch text/poem.txt; [ text/poem.txt -nt text/table.csv ]
## [ln] a hard link to an input
ln text/poem.txt out/poem.txt
## [ln] hard links to an output
echo a >out/a; ln out/a out/b; ln out/a src/c; stat -c %h out/a
## [ln] symbolic links
ln -s ../text/poem.txt out/poem; ln -s missing out/broken; ln -sfn ../src out/src; cat out/poem | sed -n 1p
## [install] install
install -D -m 755 src/hello.c out/usr/share/hello; install -d -m 700 out/private; stat -c %a out/usr/share/hello out/private
## [patch] a patch to an input
# differs: inputs
patch -p1 <text/change.patch
## [patch] a patch that does not apply
sed -i 's/beta/other/' text/table.csv; patch -p1 <text/change.patch
## [mktemp] temporary files
file=$(mktemp); dir=$(mktemp -d); here=$(mktemp -p .); dirname "$file" "$dir" "$here"; rm -r "$file" "$dir" "$here"
## [find] find -newer
touch stamp; sleep 0.02; echo x >src/later; find . -newer stamp -type f
## [find] find -delete
find src -name '*.c' -delete; find . -empty -type d
## [truncate] a sparse file
truncate -s 1G out/sparse; stat -c '%s' out/sparse; du out/sparse | cut -f1; rm out/sparse
## [dd] dd
dd if=/dev/zero of=out/zero bs=1k count=3 conv=fsync status=none; dd if=text/poem.txt bs=1 skip=4 count=3 status=none
## [split] split and join
split -l 2 text/poem.txt out/part-; cat out/part-* | cmp - text/poem.txt
## [shred] shred
echo secret >a; shred -u a; ls a
## [sort] a sort that uses temporary files
seq 50000 | sort -r -S 100k | sort -n -S 100k | sha256sum
## [realpath] where an input lies
# differs: inputs
realpath text/poem.txt; readlink text/poem.txt
## [stat] the type and size of an input
# differs: inputs
stat -c '%F %s' text/poem.txt
## [stat] the owner of an input as the action sees it
stat -c '%U %u %G' text text/poem.txt .
## [find] inputs found by type
# differs: inputs
find text -type f | sort
## [chown] a file given away
touch a; chown root a
## [mknod] a device file
mknod device c 1 3
## [touch] a file outside of the working directory
touch /usr/file /etc/file /file
## [touch] a file in the home directory
touch ~/file && ls ~/file
## [df] file systems
for d in . /tmp /dev/shm; do [ "$(df --output=avail "$d" | tail -1)" -gt 1000 ] && echo "room in $d"; done

#### Archives and compression

## [tar] a tree through tar
tar c src text | tar x -C out; diff -r src out/src
## [tar] an archive that is the same each time
tar ch --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --mode=644 text | tee out/a.tar | tar t
## [tar gzip] a compressed archive of what the action made
mkdir -p a/b; echo c >a/b/c; chmod 600 a/b/c; ln -s c a/b/d; tar czf a.tgz a; rm -r a; tar xzvf a.tgz; stat -c %a a/b/c; rm a.tgz
## [tar] an archive that belongs to others
echo a >a; tar cf a.tar --owner=7 --group=7 a; tar xf a.tar && stat -c %u a; rm a.tar
## [tar] an archive unpacked over inputs
mkdir new; echo replaced >new/poem.txt; tar c -C new . | tar x -C text; cat text/poem.txt
## [zip unzip] zip
zip -qrX a.zip text; unzip -qo a.zip -d out; unzip -l a.zip | tail -1; rm a.zip
## [cpio] cpio
find text | cpio -o --quiet -L | cpio -id --quiet -D out; ls out/text
## [gzip] gzip on an input
# differs: inputs
gzip -n text/table.csv; zcat text/table.csv.gz | sed -n 1p
## [gzip] gzip
gzip -nc text/poem.txt >out/poem.gz; gunzip -k out/poem.gz; cmp out/poem text/poem.txt
## [bzip2] bzip2
bzip2 -c text/poem.txt >out/a.bz2; bunzip2 -t out/a.bz2
## [xz] xz with threads
xz -T2 -c text/poem.txt >out/a.xz; xz --test out/a.xz
## [zstd] zstd
# differs: inputs
zstd -q text/poem.txt -o out/a.zst; zstd -qdc out/a.zst | cmp - text/poem.txt
## [dpkg-deb] a Debian package
mkdir -p p/DEBIAN; printf 'Package: p\nVersion: 1\nArchitecture: all\nMaintainer: m\nDescription: d\n' >p/DEBIAN/control
SOURCE_DATE_EPOCH=0 dpkg-deb --root-owner-group -b p out/p.deb; dpkg-deb -I out/p.deb | tail -1
## [dpkg-buildflags] flags for new packages
dpkg-buildflags --get LDFLAGS
## [fakeroot tar] fakeroot
fakeroot sh -c 'id -u; touch a; chown 0:0 a; tar c a' | tar tv | cut -c1-22

#### Version control

## [git] a repository made in the working directory
git init -q .; git add text; git status --short | sed -n 1,2p; rm -rf .git
## [git] a commit with its hash
export GIT_AUTHOR_DATE='@1 +0000' GIT_COMMITTER_DATE='@1 +0000'
mkdir r; cd r; cp -L ../text/*.csv .; git init -q; git add .
git -c user.name=a -c user.email=a@b commit -qm first; git log --format=%H; git describe --always; rm -rf .git
## [git] a commit without a name
git init -q r; cd r; (! git commit --allow-empty -m first) 2>&1 | grep -i 'tell me'; rm -rf .git
## [git] a patch applied to inputs
# differs: inputs
git apply text/change.patch; cat text/table.csv
## [git] a comparison outside of a repository
cp -L text/table.csv a; echo more >>a; git diff --no-index --stat a src/hello.h
## [git] a clone, a branch and a stash
export GIT_CONFIG_COUNT=2 GIT_CONFIG_KEY_0=user.name GIT_CONFIG_VALUE_0=a GIT_CONFIG_KEY_1=user.email GIT_CONFIG_VALUE_1=a
git init -q -b main r; echo a >r/a; git -C r add a; git -C r commit -qm first
git clone -q r s; cd s; git switch -qc other; echo b >a; git stash -q; cat a; git stash pop -q; cat a; git archive HEAD | tar t; rm -rf .git ../r/.git

#### Python

## [python3] a script that writes beside itself
cd src; python3 test_hello.py 2>&1 | grep -v Ran
## [python3] unittest finds tests, with bytecode beside them
cd src; python3 -m unittest 2>&1 | tail -1; ls __pycache__; rm -r __pycache__
## [python3] doctest
python3 -m doctest src/test_hello.py; rm -r src/__pycache__
## [python3] compileall
python3 -m compileall -q --invalidation-mode checked-hash src; ls src/__pycache__
## [python3] a virtual environment
python3 -m venv --without-pip v; v/bin/python -c 'import sys; print(sys.prefix)'; rm -r v
## [python3] subprocesses
python3 -c '
import subprocess
print(subprocess.run("cat | tr a-z A-Z", shell=True, input="text", text=True, capture_output=True).stdout)
subprocess.run(["false"], check=True)' 2>&1 | tail -1
## [python3] multiprocessing
echo 'import multiprocessing as m
if __name__ == "__main__":
    for method in ["fork", "spawn", "forkserver"]:
        with m.get_context(method).Pool(2) as pool: print(method, pool.map(abs, range(-3, 0)))
    with m.Manager() as manager: print(manager.list([1]))' >a.py; python3 a.py
## [python3] shared memory and semaphores
python3 -c '
from multiprocessing import shared_memory, Semaphore
memory = shared_memory.SharedMemory(create=True, size=100); memory.buf[0] = 5
print(memory.buf[0], Semaphore(2).acquire()); memory.close(); memory.unlink()'
## [python3] a pseudo-terminal
python3 -c '
import os, pty
print(pty.spawn(["sh", "-c", "test -t 0 && echo terminal"]))
a, b = os.openpty(); os.write(b, b"x"); print(os.read(a, 1), os.isatty(b))'
## [python3] SSL, server and client on loopback
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=localhost -addext subjectAltName=DNS:localhost 2>/dev/null
python3 -c '
import socket, ssl, threading
server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER); server.load_cert_chain("cert.pem", "key.pem")
listener = socket.create_server(("localhost", 0))
def serve(): server.wrap_socket(listener.accept()[0], server_side=True).sendall(b"secret")
threading.Thread(target=serve).start()
client = ssl.create_default_context(cafile="cert.pem")
print(client.wrap_socket(socket.create_connection(listener.getsockname()), server_hostname="localhost").recv(9))'; rm key.pem cert.pem
## [python3] certificates of the machine
python3 -c 'import ssl; print(len(ssl.create_default_context().get_ca_certs()) > 0)'
## [python3] locale, encodings and the home directory
python3 -c '
import getpass, locale, os, pathlib, sys, tempfile
print(locale.getlocale(), sys.getfilesystemencoding(), sys.stdout.encoding, tempfile.gettempdir())
print(getpass.getuser(), os.umask(0), "ü")'
## [python3] sqlite3 with a journal beside the database
python3 -c '
import sqlite3
base = sqlite3.connect("src/a.db"); base.execute("pragma journal_mode=wal")
base.execute("create table t(a)"); base.execute("insert into t values (1)"); base.commit()
print(base.execute("select * from t").fetchall()); base.close()'; rm src/a.db
## [python3] an HTTP server and its client
python3 -m http.server 8123 --bind 127.0.0.1 2>/dev/null & until curl -sf http://127.0.0.1:8123/text/table.csv; do sleep 0.05; done; kill %1
## [python3] asyncio with subprocesses and signals
python3 -c '
import asyncio, os, signal
async def main():
    process = await asyncio.create_subprocess_exec("sleep", "60"); process.terminate(); print(await process.wait())
    done = asyncio.Event(); asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, done.set)
    os.kill(os.getpid(), signal.SIGUSR1); await done.wait(); print("signal")
asyncio.run(main())'
## [python3] attributes, locks, unnamed and memory files
python3 -c '
import fcntl, os
file = os.open("src", os.O_TMPFILE | os.O_RDWR); os.write(file, b"a")
fcntl.flock(file, fcntl.LOCK_EX); fcntl.lockf(file, fcntl.LOCK_EX)
open("src/new", "w").close(); os.setxattr("src/new", "user.a", b"b"); print(os.getxattr("src/new", "user.a"))
print(os.write(os.memfd_create("m"), b"abc")); os.posix_fallocate(file, 0, 100)'
## [python3] a program executed from memory
python3 -c '
import os
file = os.memfd_create("m", 0); os.write(file, open("/bin/true", "rb").read()); os.execve(file, ["true"], {})'
## [python3] inotify
python3 -c '
import ctypes, os
libc = ctypes.CDLL(None); fd = libc.inotify_init(); print(libc.inotify_add_watch(fd, b"src", 0x100))
open("src/a", "w"); print(os.read(fd, 100)[16:17])'
## [python3] curses, with a terminal type
TERM=xterm python3 -c 'import curses; curses.setupterm(); print(curses.tigetnum("colors"))'
## [python3] a zip application
mkdir a; echo 'print("zipped")' >a/__main__.py; python3 -m zipapp a -o a.pyz; python3 a.pyz; rm a.pyz
## [python3] an exception
python3 -c 'raise SystemExit("message")'
## [python3] a module that does not exist
python3 -c 'import no_such_module'

#### Perl and awk

## [perl] perl
perl -MFile::Temp=tempfile -MPOSIX -e 'my ($h, $f) = tempfile(); print -s $f, " ", strftime("%Y", gmtime(0)), "\n"'
## [perl] a fork and a pipe
perl -e 'my $pid = open(my $in, "-|") // die; unless ($pid) { print "child"; exit 3 } print <$in>; close $in; print $? >> 8, "\n"'
## [prove] prove, with a test that writes where it stands
cd src; prove hello.t | grep -v wallclock
## [perl] who runs this, by getpwuid
perl -e 'my @user = getpwuid($<); print "$user[0] $user[2] $user[7]\n"'
## [mawk] awk
awk -F, 'NR > 1 { sum += $2 } END { print sum | "cat" }' text/table.csv
## [gawk] time and processes in gawk
gawk 'BEGIN { "date -u -d @0 +%Y" | getline year; print year; print strftime("%H", 0, 1); print PROCINFO["uid"] }'

#### JVM

## [javac jar] a jar that runs
javac -d out src/Hello.java; jar --create --date=2001-01-01T00:00:00Z --file out/a.jar --main-class Hello -C out Hello.class; java -jar out/a.jar you
## [java] what a JVM finds out about its machine
echo 'import java.nio.file.*; class A { public static void main(String[] a) throws Exception {
for (var key : new String[] {"user.name", "user.dir", "java.io.tmpdir", "file.encoding", "user.home"}) System.out.println(System.getProperty(key));
System.out.println(Files.exists(Path.of("/tmp/hsperfdata_" + System.getProperty("user.name"))));
System.out.println(Files.createTempFile("a", "b").getParent() + " " + java.time.ZoneId.systemDefault());
System.out.println(javax.net.ssl.SSLContext.getDefault().getProtocol() + new java.security.SecureRandom().generateSeed(3).length);
System.out.println(java.net.InetAddress.getLoopbackAddress()); } }' >A.java; java A.java
## [java] memory that a JVM takes for its heap
java -XX:+UseSerialGC -XX:+PrintFlagsFinal -version 2>/dev/null | grep -w MaxHeapSize
## [keytool openssl] keytool
keytool -genkeypair -alias a -keyalg EC -dname CN=a -keystore a.p12 -storepass secret 2>/dev/null; openssl pkcs12 -in a.p12 -passin pass:secret -nokeys | grep friendly; rm a.p12
## [jcmd java] a JVM asked from outside
echo 'class A { public static void main(String[] a) throws Exception { Thread.sleep(60000); } }' >A.java; javac A.java
java A & until jcmd A Thread.print 2>/dev/null | grep -o 'A.main'; do sleep 0.1; done; kill %1

#### JavaScript, Go and Rust

## [node] node
node -p 'os.userInfo().username + os.tmpdir() + process.cwd()'
## [node] child processes, workers and crypto
node -e '
const { execFileSync, fork } = require("child_process"); const { Worker } = require("worker_threads");
console.log(execFileSync("cat", ["text/table.csv"]).length, crypto.randomUUID().length);
new Worker("console.log(require(`worker_threads`).isMainThread)", { eval: true });'
## [node] a test that writes a snapshot
# differs: inputs
cd src; node --test --test-reporter=tap hello.test.mjs | grep -e ^ok -e ^1
## [node] a server and its client
node -e '
const server = require("http").createServer((_, response) => response.end("answer"));
server.listen(0, "localhost", async () => { console.log(await (await fetch(`http://localhost:${server.address().port}`)).text()); server.close(); });'
## [node] a watched directory
node -e '
const fs = require("fs"); const watcher = fs.watch("src", (_, name) => { console.log(name); watcher.close(); });
setTimeout(() => fs.writeFileSync("src/watched", ""), 50);'
## [npm] a script of npm
cd src; echo '{"name": "a", "version": "1.0.0", "scripts": {"build": "echo built >built"}}' >package.json; npm run --silent build
## [/usr/local/go/bin/go] go without a home directory
env -u HOME /usr/local/go/bin/go build -o out/hello src/hello.go
## [/usr/local/go/bin/go] the Go compiler
echo 'package main; func main() { println(1) }' >a.go; HOME=/tmp /usr/local/go/bin/go tool compile -p main -o out/a.o a.go
## [/usr/local/go/bin/gofmt] gofmt -w on an input
echo 'package  main' >>src/new.go; /usr/local/go/bin/gofmt -w src/new.go; /usr/local/go/bin/gofmt -l src
## [rustc] rustc
rustc src/hello.rs -o out/hello; out/hello
## [rustc] tests of Rust that write where they stand
cd src; rustc --test hello.rs -o tests; ./tests -q | grep result | cut -d';' -f1
## [cargo rustc] cargo
mkdir -p a/src; printf '[package]\nname = "a"\nversion = "0.1.0"\nedition = "2021"\n' >a/Cargo.toml; cp -L src/hello.rs a/src/main.rs
cd a; HOME=/tmp cargo run -q --offline; rm -r target

#### Network

## [ip] interfaces
ip -br address | tr -s ' '
## [getent] names of this machine
getent hosts localhost | tr -s ' ' | cut -d' ' -f1,2; getent hosts no-such-host.invalid
## [getent] names of services and protocols
getent services https; getent protocols tcp
## [curl] nobody listens
curl -sS http://127.0.0.1:9/ 2>log || code=$?; grep -o 'Failed to connect to [0-9.]*' log; rm log; exit $code
## [openssl] TLS between two programs
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout k -out c -subj /CN=a 2>/dev/null
openssl s_server -accept 127.0.0.1:8124 -key k -cert c -www >/dev/null 2>&1 &
until openssl s_client -connect 127.0.0.1:8124 </dev/null 2>/dev/null | grep -o 'CN = a' | sed -n 1p; do sleep 0.05; done; kill %1; rm k c
## [python3] IPv6, UDP and a privileged port
python3 -c '
import socket
a = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); a.bind(("::1", 0)); a.sendto(b"a", a.getsockname()); print(a.recv(9))
try: socket.create_server(("127.0.0.1", 80)); print("bound")
except OSError as error: print(error)'
## [/usr/lib/postgresql/15/bin/initdb] PostgreSQL as tests start it
bin=/usr/lib/postgresql/15/bin; $bin/initdb -N -A trust -U me db >/dev/null
$bin/pg_ctl -s -w -D db -l log -o '-F -k /tmp -c listen_addresses=' start; psql -h /tmp -U me -Atc 'select 1 + 1' postgres; $bin/pg_ctl -s -D db -m immediate stop; rm -r db log
## [ping] ping
ping -c1 -W1 127.0.0.1 | grep -c ttl

#### Times, locales and users

## [date] time zones
date -d @0 +%Z%H; TZ=Europe/Berlin date -d @0 +%Z%H; TZ=UTC-3 date -d @0 +%H
## [locale] locales
locale; locale -a; LC_ALL=de_DE.UTF-8 sort text/table.csv
## [sort] an order that depends on the locale
printf 'b\nA\na\nB\nä\n' | sort; printf 'b\nA\na\nB\nä\n' | LC_ALL=C.UTF-8 sort
## [/etc/locale.alias] names of locales
wc -l </usr/share/locale/locale.alias
## [iconv] iconv
iconv -f UTF-8 -t ISO-8859-1 text/data.json | xxd | tail -1
## [gettext] message catalogues
printf 'msgid "a"\nmsgstr "b"\n' | msgfmt -o out/a.mo -; msgunfmt out/a.mo | tail -1
## [id] who runs this
id; whoami; groups; id -G
## [getent] the user's entry
getent passwd "$(id -u)"; getent group "$(id -g)"; getent passwd root | cut -d: -f1-4
## [bash] the home directory
# differs: variables
echo "${HOME-unset}"; echo ~; cd && pwd
## [ssh] ssh and its settings
ssh -V; ssh -G host | grep -e ^user -e ^port
## [ssh-keygen] a key pair, as its permissions allow
ssh-keygen -q -t ed25519 -N '' -f key; chmod 644 key; (! ssh-keygen -y -P '' -f key) 2>&1 | grep -i permissions; rm key key.pub
## [gpg] gpg with its own home
mkdir -m 700 g; gpg --homedir g --batch --print-md sha256 text/poem.txt; gpg --homedir g -k; rm -r g
## [hostname] the machine's name
# differs: host name
hostname
## [/etc/machine-id] the machine's number, which D-Bus needs
wc -c </etc/machine-id
## [uname] the kernel
uname -srm

#### Limits and what a machine says of itself

## [bash] limits of a process
ulimit -a | grep -v -e 'open files' -e 'user processes' -e 'pending signals' -e 'locked memory' -e 'file size'
## [bash] the largest file
# differs: limits
ulimit -f
## [bash] a limit set by the action
ulimit -v 100000; perl -e '$a = "x" x 2e8'; echo $?
## [bash] many open files
ulimit -n 1024; for ((i = 10; i < 900; i++)); do eval "exec $i</dev/null"; done; ls /proc/self/fd | wc -l
## [nproc] processors that the action may use
nproc
## [lscpu] processors of the machine
getconf _NPROCESSORS_ONLN; grep -c ^processor /proc/cpuinfo; lscpu | grep '^CPU(s)'
## [free] memory
free | awk '{ print NF }'; grep -c MemTotal /proc/meminfo; getconf PAGESIZE
## [bash] what runtimes read of /sys
cat /sys/devices/system/cpu/online /sys/devices/system/cpu/possible /sys/kernel/mm/transparent_hugepage/enabled /sys/devices/system/node/online
## [bash] what tools read of /proc
for f in /proc/{stat,loadavg,uptime,version,filesystems,sys/kernel/{pid_max,random/uuid,osrelease,ngroups_max},sys/vm/overcommit_memory,sys/fs/file-max,self/{status,maps,mountinfo,cgroup,limits,stat,io,smaps}}; do [ -s "$f" ] || read -r _ <"$f" || echo "$f is empty"; done
## [bash] a process that offers itself to the kernel when memory is short
# differs: `/proc`: Read-only file system
echo 900 >/proc/self/oom_score_adj
## [unshare] a sandbox inside of the sandbox
# differs: sandboxes and containers: disable the tool's own sandbox
unshare --user --map-root-user id -u
## [taskset] processors chosen by the action
taskset -c 0 nproc; nice -n 5 nice; ionice -c 3 true; chrt -b 0 true
## [nice] a higher priority
nice -n -5 true
## [/etc/profile] a file in /etc that no library needs
# differs: files of the machine: add them to sandbox.toolchain
wc -l /etc/profile >/dev/null
## [python3] io_uring
# differs: rare system calls
python3 -c '
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
print(libc.syscall(425, 8, ctypes.create_string_buffer(120)) > 0 or os.strerror(ctypes.get_errno()))'
## [python3] a POSIX message queue
# differs: rare system calls
python3 -c '
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
print(libc.mq_open(b"/a", os.O_CREAT | os.O_RDWR, 0o600, None) > 0 or os.strerror(ctypes.get_errno()))'
## [ss] listening ports
# differs: rare system calls: Operation not permitted
ss -tln
## [flock] flock
flock lock echo locked
## [dd] memory files and shared memory
echo a >/dev/shm/a; cat /dev/shm/a; stat -c %a /dev/shm /tmp /var/tmp
## [ipcs] System V shared memory
ipcmk -M 100 >/dev/null; ipcs -m | grep -c 100

#### Processes and signals

## [bash] a signal to itself
kill -TERM $$
## [bash] the exit codes of signals
for signal in HUP INT QUIT KILL SEGV PIPE USR1; do perl -e 'exit system(@ARGV) & 127' bash -c "kill -$signal \$\$" || echo "$signal $?"; done
## [bash] ignored and blocked signals
grep SigBlk /proc/self/status; trap
## [bash] a pipe whose reader ends
yes | head -1; echo "${PIPESTATUS[@]}"
## [setsid] a process that stays behind
setsid sleep 60 >/dev/null 2>&1 & echo started
## [setsid] a process that keeps standard output
setsid sleep 60 & echo started
## [timeout] timeout
timeout 0.1 sleep 60
## [ps] processes of the action
ps -o comm= >list; grep -v sandbox list | sort -u; rm list; ps -e -o user= | sort -u
## [pgrep] pkill
sleep 61 & until pkill -x sleep; do :; done; wait $!
## [ps] an orphan whose parent ends
(bash -c 'until (($(ps -o ppid= -p $$) == 1)); do :; done; echo adopted >note' &)
until [[ -s note ]]; do sleep 0.05; done; cat note
## [python3] process groups and sessions
python3 -c '
import os
print(os.getpgid(0) == os.getpid()); os.setpgid(0, 0); os.killpg(0, 0)
if os.fork() == 0: os.setsid(); os._exit(7)
print(os.waitstatus_to_exitcode(os.wait()[1]))'

#### Odd names and large outputs

## [touch] odd names
mkdir 'out/a b'; touch 'out/a b/ leading' $'out/new\nline' out/-rf 'out/*' 'out/"' 'out/\' 'out/ü' 'out/a:b' "out/$(printf 'x%.0s' {1..255})"
## [touch] names that are not UTF-8
touch $'\xff\xfe'; ls | sed -n 1p | xxd
## [touch] a name that is too long
touch "$(printf 'x%.0s' {1..256})"
## [mkdir] a path of 200 directories
path=$(printf 'd/%.0s' {1..200}); mkdir -p "$path"; echo deep >"$path/file"; cat "$path/file"; rm -r d
## [seq] a large standard output
seq 400000
## [seq] a large standard error
seq 100000 >&2; exit 1
## [head] binary output without a last line end
head -c 1000 /dev/zero; printf '\xff\x00end'
## [head] a large file
head -c 30000000 /dev/zero >out/large
## [seq] many files
mkdir out/many; cd out/many; seq 3000 | split -l 1 -a 3; ls | wc -l
## [mkfifo] a fifo between two processes
mkfifo fifo; cat fifo & echo through >fifo; wait; rm fifo
## [python3] a Unix socket in the working directory
python3 -c '
import socket
a = socket.socket(socket.AF_UNIX); a.bind("socket"); a.listen()
b = socket.socket(socket.AF_UNIX); b.connect("socket"); b.send(b"a"); print(a.accept()[0].recv(9))'
## [mkfifo] a fifo and a socket among the outputs
# differs: pipes, sockets: omitted from the outputs
mkfifo out/fifo; python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("out/socket")'; echo kept >out/file
## [mkdir] outputs that can't be written
echo a >out/a; chmod 400 out/a; mkdir out/b; chmod 500 out/b
## [sh] an output that can only be executed
printf '#!/bin/sh\n' >out/a; chmod 711 out/a; cp tools/tool.sh out/; ls out
