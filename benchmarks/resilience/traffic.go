// The applications and the load generator of the benchmark `resilience`.
//
//	traffic serve INSTANCE           reads lines of "PORT PROTOCOL STATE", and puts each port into that state
//	traffic call PLAN                prints an empty line when the calls begin, and their results as JSON at the end
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	slowCall    = time.Second      // a call that takes longer counts as bad
	callTimeout = 20 * time.Second // longer than Mesh's and Istio's timeouts, which the client must not hide
	delay       = 200 * time.Millisecond
	errorShare  = 0.01
	poolSize    = 8                      // connections that take turns, so that every worker of a proxy has some
	grpcMessage = "\x00\x00\x00\x00\x00" // an empty one
)

func main() {
	if os.Args[1] == "serve" {
		serve(os.Args[2])
	} else {
		call(os.Args[2])
	}
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// An application is one instance of one service.
type application struct {
	instance string
	protocol string
	cache    sync.Map   // the paths that were requested while it was cold
	changed  *sync.Cond // its lock guards the fields below
	state    string
	listener net.Listener
	open     map[net.Conn]bool
}

func serve(instance string) {
	applications := map[string]*application{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		port := words[0]
		if applications[port] == nil {
			applications[port] = &application{
				instance: instance, protocol: words[1], changed: sync.NewCond(&sync.Mutex{}), open: map[net.Conn]bool{},
			}
		}
		applications[port].enter(words[2], port)
	}
}

func (a *application) enter(state, port string) {
	a.changed.L.Lock()
	defer a.changed.L.Unlock()
	a.state = state
	a.changed.Broadcast()
	if state == "crash" {
		if a.listener != nil {
			a.listener.Close()
		}
		a.listener = nil
		for connection := range a.open {
			connection.Close()
		}
	} else if a.listener == nil {
		listener, err := net.Listen("tcp4", ":"+port)
		must(err)
		a.listener = listener
		if a.protocol == "grpc" {
			server := http.Server{Handler: a, Protocols: h2c(), ConnContext: func(parent context.Context, connection net.Conn) context.Context {
				a.track(connection)
				return context.WithValue(parent, a, connection)
			}}
			go server.Serve(listener)
			return
		}
		go func() {
			for connection, err := listener.Accept(); err == nil; connection, err = listener.Accept() {
				go a.respond(connection)
			}
		}()
	}
}

// track notes an open connection, and returns the function that closes it.
func (a *application) track(connection net.Conn) func() {
	a.changed.L.Lock()
	defer a.changed.L.Unlock()
	a.open[connection] = true
	return func() {
		a.changed.L.Lock()
		defer a.changed.L.Unlock()
		delete(a.open, connection)
		connection.Close()
	}
}

// awake returns the state, as soon as the application does not hang.
func (a *application) awake() string {
	a.changed.L.Lock()
	defer a.changed.L.Unlock()
	for a.state == "hang" {
		a.changed.Wait()
	}
	return a.state
}

func (a *application) respond(connection net.Conn) {
	defer a.track(connection)()
	reader := bufio.NewReader(connection)
	if a.protocol == "tcp" {
		if _, err := reader.ReadString('\n'); err == nil {
			io.WriteString(connection, a.instance+"\n")
		}
		return
	}
	for request, err := http.ReadRequest(reader); err == nil; request, err = http.ReadRequest(reader) {
		io.Copy(io.Discard, request.Body)
		status, result := a.work(connection, request.URL.Path)
		if status == 0 {
			return
		}
		fmt.Fprintf(connection, "HTTP/1.1 %d %s\r\ninstance: %s\r\ncontent-length: %d\r\n\r\n%s",
			status, http.StatusText(status), a.instance, len(result), result)
	}
}

// work returns the status and the body of a response, or 0 if it has closed the connection.
func (a *application) work(connection net.Conn, path string) (int, string) {
	switch state := a.awake(); {
	case path == "/poison":
		a.enter("crash", "")
		return 0, ""
	case state == "reset":
		connection.(*net.TCPConn).SetLinger(0)
		connection.Close()
		return 0, ""
	case state == "slow":
		time.Sleep(delay)
	case state == "cold":
		if _, isCached := a.cache.LoadOrStore(path, true); !isCached {
			time.Sleep(delay)
			return 200, "loaded"
		}
	case state == "empty":
		return 200, ""
	case state == "exhausted":
		return 429, ""
	case state == "503", state == "none" && rand.Float64() < errorShare:
		return 503, ""
	}
	return 200, "ok"
}

// ServeHTTP responds to a gRPC call, with its status in the trailers.
func (a *application) ServeHTTP(writer http.ResponseWriter, request *http.Request) {
	io.Copy(io.Discard, request.Body)
	status, _ := a.work(request.Context().Value(a).(net.Conn), request.URL.Path)
	writer.Header().Set("content-type", "application/grpc")
	writer.Header().Set("instance", a.instance)
	if status == 200 {
		io.WriteString(writer, grpcMessage)
	}
	writer.(http.Flusher).Flush()
	writer.Header().Set(http.TrailerPrefix+"grpc-status", map[int]string{200: "0", 429: "8", 503: "14"}[status])
}

func h2c() *http.Protocols {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	return &protocols
}

// A caller makes the calls to one service through one proxy.
type caller struct {
	Address, Protocol       string
	Threads, Keys, Sessions int // 0 for no limit, no keys and no sessions
	pool                    chan *client
	channels                [poolSize]http.Transport
	cookies, homes          sync.Map // by session
	busy                    int
}

type plan struct {
	Seconds, Rate, Instances int
	Posts                    float64 // the share of the requests
	Streams                  []*caller
}

// A second has the results of the calls that were due in it.
type second struct {
	Calls     int     `json:"calls"`
	Good      int     `json:"good"`
	Posts     int     `json:"posts"`
	GoodPosts int     `json:"good_posts"`
	SlowestS  float64 `json:"slowest_s"`
	Responses []int   `json:"responses"` // of each instance
	Loaded    int     `json:"loaded"`
	Moved     int     `json:"moved"`
}

// call starts each call when it is due, whatever became of the earlier ones, and measures it from that time.
func call(text string) {
	var p plan
	must(json.Unmarshal([]byte(text), &p))
	var lock sync.Mutex
	results := make([][]second, len(p.Streams))
	for stream, to := range p.Streams {
		for range p.Seconds {
			results[stream] = append(results[stream], second{Responses: make([]int, p.Instances)})
		}
		to.pool = make(chan *client, poolSize)
		for at := range poolSize {
			to.pool <- nil
			to.channels[at].Protocols = h2c()
		}
	}
	fmt.Println()
	began := time.Now()
	for tick := range p.Seconds * p.Rate {
		due, isPost := began.Add(time.Duration(tick)*time.Second/time.Duration(p.Rate)), rand.Float64() < p.Posts
		time.Sleep(time.Until(due))
		for stream, to := range p.Streams {
			result, posts := &results[stream][tick/p.Rate], 0
			if isPost && to.Protocol == "http" {
				posts = 1
			}
			lock.Lock()
			result.Calls++
			result.Posts += posts
			if to.Threads > 0 && to.busy == to.Threads {
				lock.Unlock()
				continue
			}
			to.busy++
			lock.Unlock()
			go func() {
				var instance, body string
				var succeeded bool
				session := tick % max(1, to.Sessions)
				switch to.Protocol {
				case "tcp":
					instance, succeeded = connect(to.Address)
				case "grpc":
					instance, succeeded = invoke(to.Address, &to.channels[tick%poolSize])
				default:
					instance, body = to.request(session, isPost)
					succeeded = body != ""
				}
				took := time.Since(due)
				lock.Lock()
				defer lock.Unlock()
				to.busy--
				if body == "loaded" {
					result.Loaded++
				}
				if to.Sessions > 0 && succeeded && tick >= 4*p.Rate { // by now, each session has its cookie
					if home, _ := to.homes.LoadOrStore(session, instance); home != instance {
						result.Moved++
					}
				}
				result.SlowestS = max(result.SlowestS, took.Seconds())
				if number, err := strconv.Atoi(instance); err == nil {
					result.Responses[number]++
				}
				if succeeded && took <= slowCall {
					result.Good++
					result.GoodPosts += posts
				}
			}()
		}
	}
	time.Sleep(slowCall)
	lock.Lock()
	must(json.NewEncoder(os.Stdout).Encode(results))
}

type client struct {
	net.Conn
	reader *bufio.Reader
}

func dial(address string) *client {
	connection, err := net.DialTimeout("tcp4", address, callTimeout)
	if err != nil {
		return nil
	}
	return &client{connection, bufio.NewReader(connection)}
}

// connect exchanges one line on a new connection.
func connect(address string) (instance string, succeeded bool) {
	c := dial(address)
	if c == nil {
		return "", false
	}
	defer c.Close()
	c.SetDeadline(time.Now().Add(callTimeout))
	io.WriteString(c, "*1\r\n")
	line, err := c.reader.ReadString('\n')
	return strings.TrimSpace(line), err == nil
}

// invoke makes one gRPC call.
func invoke(address string, channel *http.Transport) (instance string, succeeded bool) {
	request, _ := http.NewRequest("POST", "http://"+address+"/api.Api/Call", strings.NewReader(grpcMessage))
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	response, err := (&http.Client{Transport: channel, Timeout: callTimeout}).Do(request)
	if err != nil {
		return "", false
	}
	defer response.Body.Close()
	io.Copy(io.Discard, response.Body)
	return response.Header.Get("instance"), response.Trailer.Get("grpc-status") == "0"
}

// request sends one request, and returns the body of a success. Unlike http.Client, it never repeats the request.
func (to *caller) request(session int, isPost bool) (instance, result string) {
	pool := to.pool
	var c *client
	select {
	case c = <-pool:
	default:
	}
	defer func() {
		select {
		case pool <- c:
		default:
			if c != nil {
				c.Close()
			}
		}
	}()
	if c == nil {
		if c = dial(to.Address); c == nil {
			return "", ""
		}
	}
	if to.Threads == 0 {
		c.SetDeadline(time.Now().Add(callTimeout))
	}
	path, headers := "/", "host: api\r\n"
	if to.Keys > 0 {
		path = fmt.Sprintf("/%s/%d", to.Address, rand.Intn(to.Keys)) // each proxy has its own keys
	}
	if to.Sessions > 0 {
		cookie, _ := to.cookies.LoadOrStore(session, "new=1")
		headers += fmt.Sprintf("session: %d\r\ncookie: %s\r\n", session, cookie)
	}
	if isPost {
		io.WriteString(c, "POST "+path+" HTTP/1.1\r\n"+headers+"content-length: 2\r\n\r\n{}")
	} else {
		io.WriteString(c, "GET "+path+" HTTP/1.1\r\n"+headers+"\r\n")
	}
	var body []byte
	response, err := http.ReadResponse(c.reader, nil)
	if err == nil {
		body, err = io.ReadAll(response.Body)
	}
	if err != nil || response.Close {
		c.Close()
		c = nil
	}
	if err != nil {
		return "", ""
	}
	for _, cookie := range response.Cookies() {
		to.cookies.Store(session, cookie.Name+"="+cookie.Value)
	}
	if response.StatusCode != http.StatusOK {
		body = nil
	}
	return response.Header.Get("instance"), string(body)
}
