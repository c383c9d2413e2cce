// An application on etcd's Go client. It logs in after a number of writes, and then writes one key again and again,
// with a line of output for each success. The settings are in its environment, with the names of Patroni's.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const writers = 100

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect() *clientv3.Client {
	files := transport.TLSInfo{TrustedCAFile: os.Getenv("cacert"), CertFile: os.Getenv("cert"), KeyFile: os.Getenv("key")}
	return must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("hosts"), ","),
		TLS:       must(files.ClientConfig()),
		Username:  os.Getenv("username"),
		Password:  os.Getenv("password"),
	}))
}

func main() {
	earlier, writes := connect(), must(strconv.Atoi(os.Args[1]))
	var group sync.WaitGroup
	for range writers {
		group.Add(1)
		go func() {
			defer group.Done()
			for range writes / writers {
				must(earlier.Put(context.Background(), "/jobs/earlier", "x"))
			}
		}()
	}
	group.Wait()
	earlier.Close()

	client := connect()
	for ; ; time.Sleep(time.Second) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		if _, err := client.Put(ctx, "/jobs/current", "x"); err == nil {
			fmt.Println("written")
		}
		cancel()
	}
}
