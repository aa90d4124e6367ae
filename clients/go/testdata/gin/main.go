// Serves one gin router without and with the middleware, and prints both URLs. The arguments are a node's URL and a file.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	"github.com/gin-gonic/gin"

	"tollgate"
)

func main() {
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.Use(gin.Recovery())
	router.StaticFile("/file", os.Args[2])
	router.GET("/stream", func(c *gin.Context) {
		count := 0
		c.Stream(func(io.Writer) bool {
			count++
			c.SSEvent("count", count)
			return count < 3
		})
	})
	left := make(chan bool, 1)
	router.GET("/endless", func(c *gin.Context) {
		left <- c.Stream(func(io.Writer) bool {
			c.SSEvent("tick", "")
			return true
		})
	})
	router.GET("/left", func(c *gin.Context) { c.JSON(http.StatusOK, <-left) })
	router.GET("/hijack", func(c *gin.Context) {
		conn, _, err := c.Writer.Hijack()
		if err != nil {
			panic(err)
		}
		defer conn.Close()
		io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\nhijacked")
	})

	client, err := tollgate.New(tollgate.Config{Nodes: os.Args[1:2], Timeout: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	limit := tollgate.Middleware(tollgate.Options{
		Client: client, Policy: "responses",
		Attributes: func(r *http.Request) tollgate.Attributes { return tollgate.Attributes{"user": r.Header.Get("X-User")} },
	})
	fmt.Println(httptest.NewServer(router).URL, httptest.NewServer(limit(router)).URL)
	io.Copy(io.Discard, os.Stdin)
}
