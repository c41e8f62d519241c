from django.urls import path

from shop import views

urlpatterns = [path("orders/<int:number>/items/<int:price>", views.add_item)]
