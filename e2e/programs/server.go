// An HTTP server and its client in one process, for `cargo xtask survive`. Go's listeners ask for Multipath TCP.
// The client connects anew for each step, by the host name. Halfway it waits for the file `go`.
package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func waitForGo() {
	for _, err := os.Stat("go"); err != nil; _, err = os.Stat("go") {
		time.Sleep(100 * time.Millisecond)
	}
	// Go remembers the address of a name for 5 s of the job's run time.
	time.Sleep(6 * time.Second)
}

func main() {
	listener := must(net.Listen("tcp", ":0"))
	served := 0
	go http.Serve(listener, http.HandlerFunc(func(answer http.ResponseWriter, _ *http.Request) {
		served++
		fmt.Fprint(answer, served)
	}))
	url := fmt.Sprintf("http://%s:%d/", must(os.Hostname()), listener.Addr().(*net.TCPAddr).Port)
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for step := 0; step < 20; step++ {
		if step == 10 {
			waitForGo()
		}
		fmt.Println("step", step, string(must(io.ReadAll(must(client.Get(url)).Body))))
	}
	fmt.Println("result", served)
}
