// App prints how many of 21 checks a node admits. .ci/packages runs it with an installed client.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"tollgate"
)

func main() {
	client, err := tollgate.New(tollgate.Config{Nodes: os.Args[1:], Timeout: 10 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	request := tollgate.Request{Attributes: tollgate.Attributes{"ip": "203.0.113.7"}}
	admitted := 0
	for range 21 {
		decision, err := client.Check(context.Background(), request)
		if err != nil {
			log.Fatal(err)
		}
		if decision.Allowed {
			admitted++
		}
	}
	fmt.Println(admitted)
}
