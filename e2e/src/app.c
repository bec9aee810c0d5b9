// Stands in for JupyterLab and for VS Code's servers, in an image without libraries.
//
// It listens on the Unix socket that its arguments name. It answers each request with its name, its folder and the number of
// requests for /count so far, and saves that number to a file. Like VS Code, it watches folders of the image.

#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/inotify.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

int main(int argc, char **argv) {
    const char *slash = strrchr(argv[0], '/');
    const char *name = slash ? slash + 1 : argv[0];
    const char *option = "--socket-path=";
    if (strcmp(name, "jupyter-lab") == 0) option = "--ServerApp.sock=";
    if (strcmp(name, "code-server") == 0) option = "--socket=";

    struct sockaddr_un address = {.sun_family = AF_UNIX};
    for (int i = 1; i < argc; i++) {
        if (strncmp(argv[i], option, strlen(option)) == 0) {
            snprintf(address.sun_path, sizeof address.sun_path, "%s", argv[i] + strlen(option));
        }
    }
    char folder[4096];
    int server = socket(AF_UNIX, SOCK_STREAM, 0);
    if (!getcwd(folder, sizeof folder) || bind(server, (struct sockaddr *)&address, sizeof address) || listen(server, 8)) return 1;
    signal(SIGPIPE, SIG_IGN);
    const char *watched[] = {"/", "/bin", "/bin/sh", "/tmp"};
    int watches = inotify_init();
    for (size_t i = 0; i < sizeof watched / sizeof *watched; i++) {
        if (inotify_add_watch(watches, watched[i], IN_DELETE_SELF) < 0) return 1;
    }

    for (int count = 0;;) {
        char head[8192] = "";
        int client = accept(server, NULL, NULL);
        if (client < 0) continue;
        for (size_t length = 0; !strstr(head, "\r\n\r\n");) {
            ssize_t got = read(client, head + length, sizeof head - 1 - length);
            if (got <= 0) break;
            length += got;
        }
        FILE *saved = strncmp(head, "GET /count ", 11) == 0 ? fopen("saved.ipynb", "w") : NULL;
        if (saved) {
            fprintf(saved, "%d\n", ++count);
            fclose(saved);
        }
        dprintf(client, "HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n%s in %s counts %d", name, folder, count);
        close(client);
    }
}
