// A stand-in for Grafana, which tests the host's side: unit, user, sandbox, paths, permissions and the password.
//
// As Grafana's documentation describes it, it reads grafana.ini and the provisioning files, takes the password from
// them only when it creates its database, and answers three requests of the HTTP API; queries go to the real
// Prometheus. It can't show that the real Grafana accepts our files: tests/e2e/test_grafana.py does that.
package main

import (
	"encoding/json"
	"flag"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

type object = map[string]any

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatalf("Error: %v", err)
	}
	return value
}

func read(path string) string { return string(must(os.ReadFile(path))) }

// setting returns a value of grafana.ini or of a provisioning file; our keys are unique in their files.
func setting(path, key string) string {
	match := regexp.MustCompile(`(?m)^[ -]*` + key + `(?: =|:) (.*)$`).FindStringSubmatch(read(path))
	if match == nil {
		log.Fatalf("Error: %s has no %s", path, key)
	}
	if file, isFile := strings.CutPrefix(match[1], "$__file{"); isFile {
		return strings.TrimSpace(read(strings.TrimSuffix(file, "}")))
	}
	return match[1]
}

func storePassword(database, password string) { must(0, os.WriteFile(database, []byte(password), 0o640)) }

func queryPrometheus(address, expr string) ([]object, error) {
	response, err := http.PostForm(address+"/api/v1/query", url.Values{"query": {expr}})
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var body struct {
		Data struct{ Result []struct{ Value [2]any } }
	}
	err = json.NewDecoder(response.Body).Decode(&body)
	frames := []object{}
	for _, sample := range body.Data.Result {
		frames = append(frames, object{"data": object{"values": [][]any{{sample.Value[0]}, {sample.Value[1]}}}})
	}
	return frames, err
}

func newAPI(provisioning string) http.Handler {
	datasource := filepath.Join(provisioning, "datasources/etcd-flows.yaml")
	uid, prometheus := setting(datasource, "uid"), setting(datasource, "url")
	dashboardDir := setting(filepath.Join(provisioning, "dashboards/etcd-flows.yaml"), "path")
	api := http.NewServeMux()
	api.HandleFunc("/api/datasources/uid/"+uid, func(writer http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(writer).Encode(object{"uid": uid, "url": prometheus})
	})
	api.HandleFunc("/api/search", func(writer http.ResponseWriter, _ *http.Request) {
		dashboards := []object{}
		for _, path := range must(filepath.Glob(dashboardDir + "/*.json")) {
			var dashboard struct{ UID string }
			must(0, json.Unmarshal([]byte(read(path)), &dashboard))
			dashboards = append(dashboards, object{"uid": dashboard.UID})
		}
		json.NewEncoder(writer).Encode(dashboards)
	})
	api.HandleFunc("/api/ds/query", func(writer http.ResponseWriter, request *http.Request) {
		var body struct {
			Queries [1]struct{ RefID, Expr string }
		}
		json.NewDecoder(request.Body).Decode(&body)
		frames, err := queryPrometheus(prometheus, body.Queries[0].Expr)
		if err != nil {
			http.Error(writer, err.Error(), http.StatusBadRequest)
			return
		}
		json.NewEncoder(writer).Encode(object{"results": object{body.Queries[0].RefID: object{"frames": frames}}})
	})
	return api
}

func main() {
	log.SetFlags(0)
	home, ini := flag.String("homepath", "", ""), flag.String("config", "", "")
	flag.CommandLine.Parse(os.Args[2:])
	read(filepath.Join(*home, "conf/defaults.ini"))
	database := filepath.Join(setting(*ini, "data"), "grafana.db")

	switch command := strings.Join(append([]string{os.Args[1]}, flag.Args()...), " "); command {
	case "cli admin reset-admin-password --password-from-stdin":
		storePassword(database, string(must(io.ReadAll(os.Stdin))))
	case "server":
		log.Print(`logger=settings level=info msg="Starting Grafana"`)
		if _, err := os.Stat(database); err != nil {
			storePassword(database, setting(*ini, "admin_password"))
		}
		api := newAPI(setting(*ini, "provisioning"))
		withLogin := func(writer http.ResponseWriter, request *http.Request) {
			user, password, _ := request.BasicAuth()
			if user != setting(*ini, "admin_user") || password != read(database) {
				http.Error(writer, `{"message":"Invalid username or password"}`, http.StatusUnauthorized)
				return
			}
			api.ServeHTTP(writer, request)
		}
		address := net.JoinHostPort(setting(*ini, "http_addr"), setting(*ini, "http_port"))
		must(0, http.ListenAndServe(address, http.HandlerFunc(withLogin)))
	default:
		log.Fatalf("Error: unknown command %q", command)
	}
}
